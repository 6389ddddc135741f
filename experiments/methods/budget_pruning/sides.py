"""The ways to get a small model. All train with `auto`, on the same batches."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from experiments._shared.image_tasks import Samples, Task, accuracy, batches, example
from experiments.methods.budget_pruning.from_scratch import new_model
from experiments.methods.budget_pruning.peer import TIMINGS, torch_pruner
from structlearn import methods
from structlearn.methods.method import Method
from structlearn.torch_utils.flop_count import count_flops

EVALUATIONS: Final = 10
TURN_STEPS: Final = 25
"""`budget` and the narrow model take turns this often, so that other load on the machine slows both alike."""


class Setting(NamedTuple):
    """What a side is given."""

    task: Task
    train: Samples
    valid: Samples
    test: Samples
    budget: float
    seed: int

    def flops(self, model: nn.Module) -> int:
        """Return a model's FLOPs for one sample."""
        return count_flops(model, example(self.task, self.train))


class Trainer:
    """Trains with a clock, and keeps the model that validates best among those within the budget."""

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._batches = batches(setting.task, setting.train, 10 * setting.task.steps, setting.seed)
        self.full_flops = setting.flops(new_model(setting.task, setting.seed))
        self.steps, self.seconds = 0, 0.0
        self._best: nn.Module | None = None
        self._best_accuracy = 0.0

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count the block as training time."""
        start = time.process_time()
        yield
        self.seconds += time.process_time() - start

    def begin(self, model: nn.Module, *pruning: Method) -> None:
        """Give a model a new optimizer."""
        task = self._setting.task
        with self.timed():
            self.run = structlearn.prepare(
                model.train(),
                methods.auto(),
                *pruning,
                example=example(task, self._setting.train),
                task="sequence" if task.dataset == "shakespeare" else "classification",
                steps=task.steps,
                trained=False,
                seed=self._setting.seed,
            )
            self._optimizer = self.run.optimizer()

    def step(self, penalize: Callable[[nn.Module], object] | None = None) -> None:
        """Take a step, and validate if that is due."""
        inputs, targets = next(self._batches)
        with self.timed():
            self.run.loss(self.run.model(inputs), targets).backward()
            if penalize is not None:
                penalize(self.run.model)
            self._optimizer.step()
            self._optimizer.zero_grad()
        self.steps += 1
        if self.steps % (self._setting.task.steps // EVALUATIONS) == 0:
            self.validate()

    def validate(self) -> None:
        """Keep the present model if it is within the budget, and the best so far."""
        setting = self._setting
        if setting.flops(self.run.model) <= setting.budget * self.full_flops:
            model = self.run.export_model()
            score = accuracy(setting.task, model, setting.valid)
            if score > self._best_accuracy:
                self._best, self._best_accuracy = model, score

    def result(self) -> dict[str, Any]:
        """Return the measurements of the best model so far."""
        setting, model = self._setting, self._best
        assert model is not None
        layers = [
            layer for layer in model.modules() if hasattr(layer, "out_features") or hasattr(layer, "out_channels")
        ]
        return {
            "valid_accuracy": round(self._best_accuracy, 2),
            "accuracy": round(accuracy(setting.task, model, setting.test), 2),
            "flops": round(setting.flops(model) / self.full_flops, 4),
            "steps": self.steps,
            "seconds": round(self.seconds, 1),
            "widths": " ".join(str(len(layer.get_parameter("weight"))) for layer in layers),
        }


def _narrow_model(setting: Setting, limit: float) -> nn.Module:
    """Return the widest uniformly narrower model within the limit."""
    low, high = 0.02, 1.0
    for _ in range(9):
        middle = (low + high) / 2
        if setting.flops(new_model(setting.task, setting.seed, middle)) <= limit:
            low = middle
        else:
            high = middle
    return new_model(setting.task, setting.seed, low)


def train_budget_and_narrow(setting: Setting) -> dict[str, dict[str, Any]]:
    """Return the results of three sides. `auto` has no schedule, so one narrow model gives two of them."""
    ours, narrow, steps = Trainer(setting), Trainer(setting), setting.task.steps
    narrow.begin(_narrow_model(setting, setting.budget * narrow.full_flops))
    ours.begin(new_model(setting.task, setting.seed), methods.budget(flops=setting.budget))
    results = {}
    while ours.steps < steps:
        for _ in range(TURN_STEPS):
            ours.step()
        # If `budget` is the faster one, the narrow model still gets as many steps.
        while narrow.seconds < ours.seconds or narrow.steps < ours.steps:
            narrow.step()
            if narrow.steps == steps:
                results["narrow"] = narrow.result()
    narrow.validate()
    return results | {"narrow_equal_time": narrow.result(), "budget": ours.result()}


def train_with_torch_pruning(setting: Setting, ranking: str, timing: str) -> dict[str, Any]:
    """Prune the averaged weights in small steps until the FLOPs are met, and continue with a new optimizer."""
    task, trainer, inputs = setting.task, Trainer(setting), example(setting.task, setting.train)
    model = new_model(task, setting.seed)
    for number, share in enumerate(TIMINGS[timing], start=1):
        trainer.begin(model)
        penalize = torch_pruner(trainer.run.model, inputs, ranking).regularize if ranking == "sparsity" else None
        trainer.run.model.train()  # tracing leaves it in evaluation mode
        while trainer.steps < round(share * task.steps):
            trainer.step(penalize)
        model = trainer.run.export_model()
        if ranking == "taylor":
            for batch, targets in batches(task, setting.train, 8, setting.seed + trainer.steps):
                cross_entropy(model.train()(batch).flatten(0, -2), targets.flatten()).backward()
        pruner = torch_pruner(model, inputs, ranking)
        limit = trainer.full_flops * setting.budget ** (number / len(TIMINGS[timing]))
        while setting.flops(model) > limit:
            if pruner.current_step == pruner.iterative_steps:
                return {"valid_accuracy": 0.0}
            pruner.step()
        model.zero_grad()
    trainer.begin(model)
    while trainer.steps < task.steps:
        trainer.step()
    return trainer.result()
