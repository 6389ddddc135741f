"""Train every task without a regularizer, with fixed strengths and with `auto`, for three seeds. It resumes."""

import argparse
import math
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, Final, cast

import torch
from reve_knob import ReveKnob
from tasks import SEARCHED, TASKS, Samples, Task
from torch import nn

import structlearn
from structlearn import methods
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.regularizers import Reve
from structlearn.training.auto_strength import AutoStrength

AUTO: Final = partial(methods.auto, weight_decay=0.0, decay="weights")
"""The optimizer of the tasks without a learning rate."""
SEEDS: Final = (0, 1, 2)
EVALUATIONS: Final = 20
STEPS_OF_THREE: Final = [float(f"{digit}e{power}") for power in range(-6, 3) for digit in (1, 3)]
RATES: Final = [0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8, 0.9]
GRID_CENTERS: Final = {"weight_decay": 1.0, "dropout": 0.35, "shade": 1e-2, "reve": 3e-4, "l2": 0.1, "l1": 0.1}
"""The middle of each regularizer's first five strengths. Those of penalties are a `share`."""
KEY: Final = ["task", "regularizer", "strength", "seed"]
COLUMNS: Final = [*KEY, "valid_accuracy", "test_accuracy", "test_loss", "last_test_accuracy", "seconds", "strengths"]


def prepare(
    task: Task, regularizer: str, strength: Any, train: Samples, auto: Callable[..., methods.Method] = AUTO
) -> structlearn.Training:
    """Return a new model with one regularizer and its optimizer."""
    share = {"strength" if strength == "auto" else "share": strength}
    makers: dict[str, Callable[[], methods.Method]] = {
        "dropout": lambda: methods.dropout(rate=strength),
        "shade": lambda: methods.shade(strength=strength),
        "reve": lambda: methods.reve(strength=0.0 if strength == "auto" else strength, samples=2),
        "l2": lambda: methods.l2_penalty(**share),
        "l1": lambda: methods.l1_penalty(**share),
    }
    chosen = [makers[regularizer]()] if regularizer in makers else []
    decay: dict[str, Any] = {"weight_decay": strength} if regularizer == "weight_decay" else {}
    if task.lr is None:
        chosen.append(auto(**decay))
    run = structlearn.prepare(task.model(), *chosen, example=train[0][:2], task=task.kind, samples=train[1].numel())
    if task.lr is None:
        run.optimizer()
    else:
        run.optimizer(torch.optim.AdamW, lr=task.lr, fused=True, decay="weights", **{"weight_decay": 0.0} | decay)
    if (regularizer, strength) == ("reve", "auto"):
        run.auto_strength = AutoStrength([ReveKnob(cast("Reve", run.regularizers.each[0]))], run.setting.samples)
    return run


@torch.no_grad()
def evaluate(model: nn.Module, samples: Samples) -> tuple[float, float]:
    """Return the accuracy in percent, and the loss."""
    model.eval()
    logits, targets = torch.cat([model(each) for each in samples[0].split(500)]).flatten(0, -2), samples[1].flatten()
    return 100 * float((logits.argmax(1) == targets).float().mean()), float(
        nn.functional.cross_entropy(logits, targets)
    )


def train(
    folder: Path,
    name: str,
    regularizer: str,
    strength: float | str,
    seed: int,
    auto: Callable[..., methods.Method] = AUTO,
) -> dict[str, Any]:
    """Return the scores of the model with the best validation accuracy among 20 evaluations, and of the last."""
    task = TASKS[name]
    splits, generator = task.splits(folder, seed), torch.Generator().manual_seed(seed)
    (inputs, targets), needed = splits.train, task.steps * task.batch_size
    order = torch.cat([torch.randperm(len(inputs), generator=generator) for _ in range(-(-needed // len(inputs)))])
    torch.manual_seed(seed)
    run = prepare(task, regularizer, strength, splits.train, auto)
    optimizer, started = run.active_optimizer, time.process_time()
    assert optimizer is not None
    best_accuracy, best_model, strengths = -1.0, run.model, list[float]()
    for step, indices in enumerate(order[:needed].split(task.batch_size), 1):
        for group in optimizer.param_groups if task.lr else ():
            group["lr"] = (task.lr or 0) * min(step / 20, (1 + math.cos(math.pi * step / task.steps)) / 2)
        run.loss(run.model(inputs[indices]), targets[indices]).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % (task.steps // EVALUATIONS) == 0:
            accuracy, loss = evaluate(run.model, splits.valid)
            if run.end_epoch(accuracy, valid_loss=loss).best:
                best_accuracy, best_model = accuracy, run.export_model()
            strengths += run.strengths.values()
            run.model.train()
    seconds = time.process_time() - started
    last_accuracy, _ = evaluate(run.export_model(), splits.test)
    scores = [f"{each:.3f}" for each in (best_accuracy, *evaluate(best_model, splits.test), last_accuracy, seconds)]
    history = " ".join(f"{each:.2g}" for each in strengths)
    return dict(zip(COLUMNS, [name, regularizer, strength, seed, *scores, history], strict=True))


def search(table: ResumableCsv, task: str, regularizer: str) -> Iterator[float]:
    """Yield five strengths, and further ones while the best on validation samples is at an edge and beats none."""

    def accuracy(name: str, strength: float) -> float:
        rows = [row for row in table if [row[each] for each in KEY[:3]] == [task, name, str(strength)]]
        return statistics.mean(float(row["valid_accuracy"]) for row in rows)

    lattice = RATES if regularizer == "dropout" else STEPS_OF_THREE
    center = lattice.index(GRID_CENTERS[regularizer])
    tried = list(range(center - 2, center + 3))
    yield from (lattice[each] for each in tried)
    while True:
        best = max(tried, key=lambda each: accuracy(regularizer, lattice[each]))
        untried = [each for each in (best - 1, best + 1) if each not in tried and 0 <= each < len(lattice)]
        is_useless = accuracy(regularizer, lattice[best]) <= accuracy("none", 0.0)
        if not untried or (is_useless and len(tried) >= 7):
            return
        tried.append(untried[0])
        yield lattice[untried[0]]


def main() -> None:
    """Train what the results lack."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder of the data sets")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--regularizers", nargs="+", choices=GRID_CENTERS, default=list(GRID_CENTERS))
    parser.add_argument("--sides", nargs="+", choices=["fixed", "auto"], default=["fixed", "auto"])
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # decayed weights would be slow
    table = ResumableCsv(options.results / "runs.csv", COLUMNS, KEY)

    def complete(task: str, regularizer: str, strength: float | str) -> None:
        for seed in SEEDS:
            if not table.has(task, regularizer, strength, seed):
                table.append(train(options.data, task, regularizer, strength, seed))

    for task, regularizer in product(options.tasks, options.regularizers):
        if regularizer == "reve" and task not in SEARCHED:
            continue
        complete(task, "none", 0.0)
        if "fixed" in options.sides and task in SEARCHED:
            for strength in search(table, task, regularizer):
                complete(task, regularizer, strength)
        if "auto" in options.sides:
            complete(task, regularizer, "auto")


if __name__ == "__main__":
    main()
