"""What `budget` costs and saves: its importance, the time of a whole run, and how well a latency budget is met.

    python -m benchmarks.methods.budget [--rounds 21] [--only step run latency]

One core, one thread, random data. With ``--only`` no file is written.

- step: the time that gathering importance takes in the steps before the last cut, over that of these steps without it.
  The hook is timed inside the steps. It costs twice as much if pruning takes under 600 steps.
- run: `structlearn.train` with ``pruning: {name: budget, flops: 0.1}`` over the same run without pruning, by the
  seconds in its record: steps, cuts, evaluations and checkpoints, but not the start of the process. One run each.
- latency: an exported model's time over the uncut one's, beside its budget. The two take turns of five calls.
"""

import statistics
import tempfile
import time
import timeit
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

import structlearn
from benchmarks.measure import format_ratio, format_table, interleave, make_parser, pin_to_one_core, publish_table
from structlearn import methods, models
from structlearn.budget.importance import GATHER_EVERY

LATENCY_BUDGET = 0.4


class Case(NamedTuple):
    """A built-in model, its inputs, and the steps of a whole run."""

    title: str
    name: str
    options: dict[str, Any]
    shape: tuple[int, ...]
    batch_size: int
    steps: int

    def model(self) -> nn.Module:
        """Return the model with new weights."""
        return models.build(self.name, self.shape, 10, **self.options)

    def batch(self) -> tuple[Tensor, Tensor]:
        """Return a random batch."""
        return random_samples(self.batch_size, self.shape)


CASES = (
    Case("MLP 784-512-512, batch 128", "mlp", {"widths": [512, 512]}, (784,), 128, 2000),
    Case("VGG-11 at half its width, batch 16", "vgg11", {"width": 0.5}, (3, 32, 32), 16, 250),
    Case("ResNet-18 at half its width, batch 16", "resnet18", {"width": 0.5}, (3, 16, 16), 16, 250),
)


def random_samples(count: int, shape: tuple[int, ...]) -> tuple[Tensor, Tensor]:
    return torch.randn(count, *shape), torch.arange(count) % 10


def step_cost(case: Case, rounds: int) -> str:
    (inputs, targets), spent = case.batch(), [0.0]
    run = structlearn.prepare(case.model(), methods.budget(flops=0.1), example=inputs[:2], steps=10**6)
    optimizer = run.optimizer(torch.optim.AdamW, lr=1e-5, fused=True)
    assert run.pruner is not None
    gather = run.pruner.before_step

    def timed_gather() -> None:
        start = time.perf_counter()
        gather()
        spent[0] += time.perf_counter() - start

    run.pruner.before_step = timed_gather  # type: ignore[method-assign]
    gathering, rest = [], []
    for _ in range(rounds + 1):
        spent[0], start = 0.0, time.perf_counter()
        for _ in range(GATHER_EVERY):
            run.loss(run.model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
        gathering.append(100 * spent[0])
        rest.append(time.perf_counter() - start - spent[0])
    return format_ratio(gathering[1:], rest[1:])


def run_time(case: Case, _rounds: int) -> str:
    data = {
        "name": "benchmarks.methods.budget:random_samples",
        "count": 64 * case.batch_size,
        "shape": list(case.shape),
    }
    config = {
        "steps": case.steps,
        "data": data | {"batch_size": case.batch_size},
        "model": {"name": case.name, **case.options},
        "optimizer": {"name": "adamw"},
        "evaluation": {"every_steps": case.steps // 5},
    }
    with tempfile.TemporaryDirectory() as folder:
        uncut, pruned = (
            structlearn.train(config, progress="none", run_dir=str(Path(folder, each["name"])), pruning=each)["seconds"]
            for each in ({"name": "none"}, {"name": "budget", "flops": 0.1})
        )
    return f"{pruned / uncut:.2f} ({pruned:.1f} s of {uncut:.1f} s)"


def latency(case: Case, rounds: int) -> str:
    uncut, (inputs, targets) = case.model(), case.batch()
    run = structlearn.prepare(uncut, methods.budget(latency=LATENCY_BUDGET, until_step=16), example=inputs, steps=17)
    optimizer = run.optimizer(torch.optim.AdamW)
    for _ in range(17):
        run.loss(run.model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()

    @torch.no_grad()
    def seconds(model: nn.Module) -> float:
        return statistics.median(timeit.repeat(partial(model, inputs), number=1, repeat=5))

    sides = {"pruned": partial(seconds, run.export_model()), "uncut": partial(seconds, uncut.eval())}
    return format_ratio(*interleave(sides, rounds).values())


COLUMNS: dict[str, tuple[str, Callable[[Case, int], str]]] = {
    "step": ("importance, % of a step", step_cost),
    "run": ("a run to a tenth of the FLOPs over the uncut one", run_time),
    "latency": (f"latency over the uncut model's, for a budget of {LATENCY_BUDGET}", latency),
}


def table(names: list[str], rounds: int) -> Iterator[str]:
    yield f"| model | {' | '.join(COLUMNS[name][0] for name in names)} |"
    yield "|---" * (len(names) + 1) + "|"
    for case in CASES:
        torch.manual_seed(0)
        yield f"| {case.title} | {' | '.join(COLUMNS[name][1](case, rounds) for name in names)} |"


def main() -> None:
    parser = make_parser(__doc__, 21)
    parser.add_argument("--only", nargs="+", choices=COLUMNS)
    given = parser.parse_args()
    pin_to_one_core()
    torch.set_flush_denormal(True)
    lines = list(table(given.only or list(COLUMNS), given.rounds))
    title = "The method budget: median [quartiles]"
    if given.only:
        print(format_table(title, lines))
    else:
        publish_table("budget", title, lines)


if __name__ == "__main__":
    main()
