"""structlearn with transformers' Trainer: a small vision transformer on the digits.

    CUDA_VISIBLE_DEVICES=0 python examples/loop_trainer.py

`structlearn.huggingface.Trainer` takes the run in place of the model. The rest is Trainer's: the optimizer and its
schedule, gradient accumulation, evaluation and checkpoints.
"""

from tempfile import TemporaryDirectory

from digits import load
from transformers import TrainingArguments, ViTConfig, ViTForImageClassification, set_seed

import structlearn
from structlearn import methods as m
from structlearn.huggingface import Trainer

set_seed(0)
training, test = ([{"pixel_values": x.view(1, 8, 8), "labels": y} for x, y in part] for part in load())
sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = ViTForImageClassification(ViTConfig(image_size=8, patch_size=4, num_channels=1, num_labels=10, **sizes))
run = structlearn.prepare(
    model,
    m.magnitude(share=0.5, scope="layer", remove_units=False),
    m.label_smoothing(),
    m.ema(),
    example={"pixel_values": training[0]["pixel_values"][None]},
)

with TemporaryDirectory() as folder:
    args = TrainingArguments(folder, num_train_epochs=10, per_device_train_batch_size=56, learning_rate=1e-2)
    args.dataloader_pin_memory = args.device.type == "cuda"
    trainer = Trainer(run, args, train_dataset=training)
    trainer.train()
    predicted = trainer.predict(test)  # with the averaged weights
    trainer.save_model(folder)
    saved = ViTForImageClassification.from_pretrained(folder)

accuracy = (predicted.predictions.argmax(-1) == predicted.label_ids).mean()
print(f"accuracy {accuracy:.3f}, {(saved.classifier.weight == 0).float().mean():.0%} of the saved output layer is zero")
