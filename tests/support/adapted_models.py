"""Tiny pretrained folders, and the models that users build from them: wrapped, with adapters, with new heads."""

import torch
import transformers
from torch import nn

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "b", "c", "d", "e", "f"]


def save_bases():
    """Write the folders `bert` (which names two classes), `gpt`, `bare` (no tokenizer) and `resnet`."""
    from trained_tasks import bert, gpt

    torch.manual_seed(0)
    classifier, generator = bert(), gpt()
    classifier.config.id2label, classifier.config.label2id = {0: "good", 1: "bad"}, {"good": 0, "bad": 1}
    generator.generation_config.max_new_tokens = 7
    for name, model in {"bert": classifier, "gpt": generator, "bare": classifier}.items():
        model.save_pretrained(name)
    for name in ("bert", "gpt"):
        transformers.BertTokenizer(vocab={word: index for index, word in enumerate(WORDS)}).save_pretrained(name)
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    transformers.ResNetModel(config).save_pretrained("resnet")
    with open("resnet/preprocessor_config.json", "w") as file:  # noqa: PTH123
        file.write('{"image_processor_type": "ConvNextImageProcessor", "size": {"shortest_edge": 224}}')


def classifier(folder="bert", head=0, tokens=0):
    model = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    if head:
        model.classifier, model.num_labels = nn.Linear(8, head), head
    if tokens:
        model.resize_token_embeddings(tokens, mean_resizing=False)
    return model


def adapted(base, method, input_shape, outputs, **options):
    import peft

    is_gpt = base == "gpt"
    model = transformers.AutoModelForCausalLM.from_pretrained(base) if is_gpt else classifier(base)
    options.setdefault("task_type", "CAUSAL_LM" if is_gpt else "SEQ_CLS")
    if method == "injected":
        model.add_adapter(peft.LoraConfig(**options))
        return model
    return peft.get_peft_model(model, getattr(peft, method)(**options))


def lora_classifier():
    return adapted("bert", "LoraConfig", (), 2)


def adapted_mlp():
    import peft

    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 10))
    return peft.get_peft_model(model, peft.LoraConfig(target_modules=["1"], modules_to_save=["4"]))


class Forwarding(nn.Module):
    def __init__(self, scale=1.0):
        super().__init__()
        self.inner, self.scale = classifier(), scale

    def __getattr__(self, name):
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name == "inner":
                raise
            return getattr(self.inner, name)

    def forward(self, input_ids, attention_mask):
        return self.scale * self.inner(input_ids, attention_mask).logits


def three_classes(tokens=False):
    import datasets
    from trained_tasks import token_pairs

    names = datasets.ClassLabel(names=["low", "middle", "high"])
    rows = [
        {"input_ids": row, "labels": [one // 4 for one in row] if tokens else row[0] // 4} for row, _ in token_pairs()
    ]
    return datasets.Dataset.from_list(rows).cast_column("labels", datasets.List(names) if tokens else names)
