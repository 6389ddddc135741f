"""The ways to get a small model that are compared. Each trains with the same batches, optimizer and schedule."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from experiments._shared.image_tasks import Samples, Task, batches, example, set_rate
from experiments.methods.budget_pruning.peer import TIMINGS, torch_pruner
from structlearn.structure import Plan, Structure
from structlearn.torch_utils.flop_count import count_flops

if TYPE_CHECKING:
    from structlearn.methods.method import Method


class Training(NamedTuple):
    """What a side is given."""

    task: Task
    samples: Samples
    uncut: nn.Module
    """The full model with its initial or pretrained weights."""
    budget: float
    steps: int
    lr: float
    seed: int

    def flops(self, model: nn.Module) -> int:
        """Return a model's FLOPs for one sample."""
        return count_flops(model, example(self.task, self.samples))


class Trained(NamedTuple):
    """What a side returns."""

    model: nn.Module
    training_flops: float
    """The FLOPs of all steps for one sample each; a backward pass counts as two forward passes."""


def _adamw(task: Task, model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), weight_decay=task.weight_decay, fused=True)


def train_static(training: Training, model: nn.Module) -> Trained:
    """Train a model without pruning it."""
    optimizer = _adamw(training.task, model.train())
    for step, (images, classes) in enumerate(batches(training.task, training.samples, training.steps, training.seed)):
        set_rate(optimizer, training.lr, step, training.steps)
        cross_entropy(model(images), classes).backward()
        optimizer.step()
        optimizer.zero_grad()
    return Trained(model, 3 * training.steps * training.flops(model))


def narrow_model(training: Training) -> nn.Module:
    """Return the widest uniformly narrower model within the budget. A pretrained one keeps its largest channels."""
    task, uncut = training.task, training.uncut
    structure = Structure(uncut, example(task, training.samples))
    incoming, outgoing = structure.norms("out"), structure.norms("in")

    def at_width(width: float) -> nn.Module:
        if not task.pretrained:
            torch.manual_seed(training.seed)
            return task.model(width)
        narrower = structure.of(copy.deepcopy(uncut))
        counts = {name: round(width * size) for name, size in structure.widths.items()}
        largest = {name: (incoming[name] * outgoing[name]).topk(count).indices for name, count in counts.items()}
        narrower.apply(Plan({name: tuple(sorted(each.tolist())) for name, each in largest.items()}))
        return narrower.model

    low, high, limit = 0.02, 1.0, training.budget * training.flops(uncut)
    for _ in range(9):
        middle = (low + high) / 2
        low, high = (middle, high) if training.flops(at_width(middle)) <= limit else (low, middle)
    return at_width(low)


def train_with_method(training: Training, method: Method) -> Trained:
    """Train with one of our methods. A teacher's forward passes count as training FLOPs. ShrinkNets takes no decay."""
    task, samples, steps = training.task, training.samples, training.steps
    run = structlearn.prepare(
        training.uncut, method, example=example(task, samples), task="classification", samples=len(samples.classes),
        steps=steps, trained=task.pretrained, seed=training.seed,
    )  # fmt: skip
    optimizer = run.optimizer(torch.optim.AdamW, weight_decay=0 if method.undecayed else task.weight_decay, fused=True)
    assert run.structure is not None
    full, flops_of_version, total = training.flops(training.uncut), dict[int, int](), 0
    teachers = sum(getattr(each, "teacher", None) is not None for each in run.regularizers.each)
    run.model.train()
    for step, (images, classes) in enumerate(batches(task, samples, steps, training.seed)):
        if run.structure.version not in flops_of_version:
            flops_of_version[run.structure.version] = training.flops(run.model)
        total += 3 * flops_of_version[run.structure.version] + full * teachers
        set_rate(optimizer, training.lr, step, steps)
        run.loss(run.model(images), classes).backward()
        optimizer.step()
        optimizer.zero_grad()
    return Trained(run.export_model(), total)


def train_with_target(training: Training, name: str) -> Trained:
    """Train with one of the methods that have a penalty."""
    options = {"init_std": 0.1} if name == "scalp" and not training.task.pretrained else {}
    method = getattr(structlearn.methods, name)(target={"flops": training.budget}, **options)
    return train_with_method(training, method)


def train_with_torch_pruning(training: Training, ranking: str, timing: str) -> Trained:
    """Train, and prune as Torch-Pruning's own scripts do: in small steps until the FLOPs are met.

    The optimizer is created again after each cut, since Torch-Pruning replaces the parameters. The model is
    pretrained, so the first cut comes at once, unless a penalty has to act first.
    """
    task, samples, steps, model = training.task, training.samples, training.steps, training.uncut
    shares = [each - (ranking != "sparsity") * TIMINGS[timing][0] for each in TIMINGS[timing]]
    full = flops = training.flops(model)
    limits = {round(share * steps): full * training.budget ** ((n + 1) / len(shares)) for n, share in enumerate(shares)}
    pruner, optimizer, total = torch_pruner(model, example(task, samples), ranking), _adamw(task, model), 0
    model.train()
    for step, (images, classes) in enumerate(batches(task, samples, steps, training.seed)):
        if step in limits:
            for inputs, targets in batches(task, samples, 8 * (ranking == "taylor"), training.seed + step):
                cross_entropy(model(inputs), targets).backward()
            while (flops := training.flops(model)) > limits[step]:
                pruner.step()
            model.zero_grad()
            optimizer = _adamw(task, model)
            if ranking == "sparsity":
                pruner.update_regularizer()
        set_rate(optimizer, training.lr, step, steps)
        cross_entropy(model(images), classes).backward()
        if ranking == "sparsity" and step < max(limits):
            pruner.regularize(model)
        optimizer.step()
        optimizer.zero_grad()
        total += 3 * flops
    return Trained(model, total)


def applies(side: str, task: str) -> bool:
    """Return whether a side can train a task: `bn_lasso` needs BatchNorm."""
    return (side, task) != ("bn_lasso", "mlp")
