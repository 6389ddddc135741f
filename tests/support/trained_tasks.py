"""Tiny data, models and tasks for the tests of evaluate, predict and export."""

import torch
from torch import nn


def token_pairs(seed_of_rows=0):
    """Texts of 3 to 9 tokens; the class tells whether the first token is a large one."""
    generator = torch.Generator().manual_seed(seed_of_rows)
    lengths = torch.randint(3, 10, (40,), generator=generator).tolist()
    rows = [torch.randint(1, 11, (length,), generator=generator).tolist() for length in lengths]
    return [(row, int(row[0] > 5)) for row in rows]


def pad_pairs(samples):
    rows, classes = zip(*samples, strict=True)
    longest = max(map(len, rows))
    padded = torch.tensor([row + [0] * (longest - len(row)) for row in rows])
    return padded, torch.tensor(list(map(len, rows))), torch.tensor(classes)


def reviews(seed_of_rows=0, swapped=False):
    import datasets

    rows = [
        {"input_ids": row, "attention_mask": [1] * len(row), "label": label ^ swapped}
        for row, label in token_pairs(seed_of_rows)
    ]
    names = ["good", "bad"] if swapped else ["bad", "good"]
    return datasets.Dataset.from_list(rows).cast_column("label", datasets.ClassLabel(names=names))


def bert():
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    plain = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 0.5}
    return BertForSequenceClassification(BertConfig(vocab_size=11, max_position_embeddings=16, **sizes, **plain))


def deep_bert():
    from tiny_transformers import transformer

    return transformer("bert")[0].train()


def gpt():
    from transformers import GPT2Config, GPT2LMHeadModel

    plain = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 0, "eos_token_id": 0}
    return GPT2LMHeadModel(GPT2Config(vocab_size=11, n_positions=16, n_embd=8, n_layer=1, n_head=2, **plain))


class Bag(nn.Embedding):
    def __init__(self):
        super().__init__(11, 2, padding_idx=0)

    def forward(self, tokens, lengths):
        return super().forward(tokens).sum(1) / lengths[:, None]


class Points(torch.utils.data.IterableDataset):
    def __init__(self, samples=100):
        self.samples = samples

    def __iter__(self):
        points = torch.randn(self.samples, 2, generator=torch.Generator().manual_seed(self.samples))
        return ((point, int(point[0] > 0)) for point in points)


class Denoiser(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(64, 64)

    def forward(self, pixels, level):
        return self.layer(pixels) * level[:, None]


class Denoising:
    """Calls the model with arguments that are not those of the batch; or, without `whole`, only its layer."""

    def __init__(self, whole=True):
        self.whole = whole

    def predict(self, model, batch):
        pixels = batch[0].flatten(1)
        return {"restored": model(pixels, pixels.new_ones(len(pixels))) if self.whole else model.layer(pixels)}

    def loss(self, model, batch):
        return nn.functional.mse_loss(self.predict(model, batch)["restored"], batch[0].flatten(1))
