"""A script with transformers' Trainer and `JobCallback` ends the same, however often it is interrupted."""

import signal

import pytest
import torch
from devices import ON_CUDA
from script_attempts import attempt, interrupt, tables

import structlearn

pytestmark = pytest.mark.device_ci

transformers = pytest.importorskip("transformers")

from structlearn.huggingface import JobCallback, Trainer  # noqa: E402


@pytest.fixture(autouse=True)
def _one_device(monkeypatch):
    """Trainer takes all GPUs that it sees."""
    monkeypatch.setattr(torch.cuda, "device_count", lambda: int(ON_CUDA))


class Interrupter(transformers.TrainerCallback):
    def __init__(self, planned):
        self.planned = planned

    def on_step_end(self, args, state, control, **_):
        if how := self.planned.pop(state.global_step, None):
            interrupt(how)


def train(folder, planned, *, methods=(), frozen=False, **options):
    """Train for 4 passes of 3 steps."""
    transformers.set_seed(0)
    data = [{"pixel_values": torch.randn(1, 4, 4), "labels": index % 2} for index in range(22)]
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTConfig(image_size=4, patch_size=2, num_channels=1, hidden_dropout_prob=0.3, **sizes)
    model = transformers.ViTForImageClassification(config)
    model.vit.embeddings.requires_grad_(not frozen)
    arguments = transformers.TrainingArguments(
        folder, num_train_epochs=4, per_device_train_batch_size=4, gradient_accumulation_steps=2, learning_rate=0.01,
        logging_steps=1, save_strategy="no", dataloader_pin_memory=False, disable_tqdm=True, report_to=[], **options,
    )  # fmt: skip
    example = {"pixel_values": data[0]["pixel_values"][None]}
    trainer = (Trainer if methods else transformers.Trainer)(
        structlearn.prepare(model, *methods, example=example) if methods else model,
        arguments, train_dataset=data, eval_dataset=data[:8], callbacks=[Interrupter(planned)],
    )  # fmt: skip
    trainer.train(resume_from_checkpoint=JobCallback.attach(trainer))
    return trainer.predict(data[:4]).predictions.tolist(), [each.tolist() for each in model.parameters()]


@pytest.mark.parametrize(
    ("options", "evaluated_at"),
    [
        ({"eval_strategy": "epoch"}, [3, 6, 9, 12]),
        ({"eval_strategy": "steps", "eval_steps": 2, "frozen": True}, [2, 4, 6, 8, 10, 12]),
        ({"methods": [structlearn.methods.ema()]}, [3, 6, 9, 12]),
    ],
)
def test_an_interrupted_training_ends_as_an_undisturbed_one(tmp_path, options, evaluated_at):
    output = tmp_path / "output"
    whole = attempt(tmp_path / "whole", lambda: train(output, {}, **options))
    planned = {4: signal.SIGUSR2, 8: "kill", 9: signal.SIGTERM}
    ends = [attempt(tmp_path / "run", lambda: train(output, planned, **options), rung) for rung in (1, 0, 0, 0, 0)]
    assert ends == ["rung", "signal", "killed", "signal", whole]
    epochs, steps = tables(tmp_path / "run")
    assert [epochs, steps] == tables(tmp_path / "whole")
    assert [(row["epoch"], row["step"]) for row in epochs] == list(enumerate(evaluated_at, 1))
    assert ("eval_loss" in epochs[0], "test_loss" in epochs[-1]) == ("eval_strategy" in options, True)
    assert [row["step"] for row in steps] == list(range(1, 13))
    assert {path.suffix for path in tmp_path.rglob("*.*")} == {".yaml", ".json", ".jsonl", ".h5"}
    assert train(output, {}, **options) == whole  # outside a sweep
