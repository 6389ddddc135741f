"""The ways to get a small model that are compared. Each trains with the same batches, optimizer and schedule."""

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from tasks import Samples, Task, arguments, batches, set_rate, task_loss
from torch import Tensor, nn

import structlearn
from structlearn.methods.method import Method
from structlearn.regularizers import Distillation
from structlearn.torch_utils.flop_count import count_flops


class Training(NamedTuple):
    """What a side is given."""

    task: Task
    samples: Samples
    full: Any
    """The fine-tuned model, which no side changes."""
    steps: int
    lr: float
    seed: int

    @property
    def example(self) -> dict[str, Tensor]:
        """The arguments of a small batch."""
        return arguments(self.task, self.samples.tokens[:2])

    def flops(self, model: nn.Module) -> int:
        """Return a model's FLOPs for one sample."""
        return count_flops(model, arguments(self.task, self.samples.tokens[:1]))

    def batches(self) -> Iterator[Samples]:
        """Return the batches of all steps."""
        return batches(self.samples, self.task.batch_size, self.steps, self.seed)


class Trained(NamedTuple):
    """What a side returns."""

    model: nn.Module
    training_flops: float
    """The FLOPs of all steps for one sample each, with the teacher's; a backward pass counts as two forward passes."""


def train_with_method(training: Training, method: Method) -> Trained:
    """Train with one of our methods."""
    task, steps = training.task, training.steps
    run = structlearn.prepare(
        training.full, method, example=training.example, task=task.kind, steps=steps, trained=True, seed=training.seed
    )
    optimizer = run.optimizer(torch.optim.AdamW, fused=True)
    assert run.structure is not None
    full, flops_of_version, total = training.flops(training.full), dict[int, int](), 0
    run.model.train()
    for step, (tokens, targets) in enumerate(training.batches()):
        if run.structure.version not in flops_of_version:
            flops_of_version[run.structure.version] = training.flops(run.model)
        teachers = sum(getattr(each, "teacher", None) is not None for each in run.regularizers.each)
        total += 3 * flops_of_version[run.structure.version] + full * teachers
        set_rate(optimizer, training.lr, step, steps)
        run.loss(run.model(**arguments(task, tokens)).logits, targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    return Trained(run.export_model(), total)


def train_with_teacher(training: Training, model: nn.Module, cuts: Mapping[int, Callable[[], int]]) -> Trained:
    """Train a baseline, with the term that `budget` has for the logits of the full model.

    Args:
        training: The training.
        model: The baseline's model.
        cuts: The functions that cut the model before some steps, and return the FLOPs that they have spent. The
            optimizer is then created again, since they replace the parameters.
    """
    task, full, total = training.task, training.flops(training.full), 0
    distillation = Distillation(model, training.full, task=task.kind)
    for step, (tokens, targets) in enumerate(training.batches()):
        if step in cuts:
            total += cuts[step]()
        if step in cuts or step == 0:
            optimizer, flops = torch.optim.AdamW(model.train().parameters(), fused=True), training.flops(model)
        set_rate(optimizer, training.lr, step, training.steps)
        loss = task_loss(model(**arguments(task, tokens)).logits, targets)
        taught = distillation.loss(targets)
        assert taught is not None
        (loss + taught).backward()
        optimizer.step()
        optimizer.zero_grad()
        total += 3 * flops + full
    distillation.remove()
    return Trained(model, total)


def train_with_fewer_layers(training: Training, which: str, count: int) -> Trained:
    """Keep the "first" layers, or "spaced" ones from the first to the last, and train."""
    model = copy.deepcopy(training.full)
    layers = model.get_submodule(training.task.layers)
    kept = range(count) if which == "first" else torch.linspace(0, len(layers) - 1, count).round().int().tolist()
    model.set_submodule(training.task.layers, nn.ModuleList(layers[each] for each in kept))
    model.config.num_hidden_layers = count
    return train_with_teacher(training, model, {})
