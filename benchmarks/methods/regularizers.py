"""What SHADE on all layers, and REVE, add to a training step.

    python -m benchmarks.methods.regularizers [--rounds 11] [--shade]

One core, one thread, in CPU time. The whole step (forward, loss, backward, torch.optim.SGD) with the regulariser over
that without, of the same network on the same batch: the mean of ten steps, so that REVE with a refresh of 10 has its
share of the SVD. Blot 2018, section 5.4, has batches of 128; for one core the wide ResNet is narrowed, where less is
computed for each value that SHADE looks at, or has small batches. With a GPU also there, in wall time, with batches of
128.

``--shade`` prints SHADE on the narrowed wide ResNet alone, in three times as many rounds of one step, with the page
faults of both sides.
"""

import copy
import resource
import statistics
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, pin_to_one_core, publish_section
from structlearn import models
from structlearn.regularizers import Regularizer, Reve, Shade

STEPS = 10
WIDE = "wideresnet28_10"
NARROW = "wide ResNet-28, width 0.4, batch 16"
CASES: dict[str, tuple[str, dict[str, Any], int]] = {
    "AlexNet, 3 x 3, batch 128": ("alexnet", {}, 128),
    "AlexNet, 5 x 5, batch 128": ("alexnet", {"kernel": 5, "pool": 2}, 128),
    NARROW: (WIDE, {"width": 0.4}, 16),
    "wide ResNet-28-10, batch 4": (WIDE, {}, 4),
}
ON_GPU: dict[str, tuple[str, dict[str, Any], int]] = {
    "AlexNet, 3 x 3, batch 128, GPU": ("alexnet", {}, 128),
    "AlexNet, 5 x 5, batch 128, GPU": ("alexnet", {"kernel": 5, "pool": 2}, 128),
    "wide ResNet-28-10, batch 128, GPU": (WIDE, {}, 128),
}
METHODS: dict[str, Callable[[nn.Module, Tensor], Regularizer | None]] = {
    "plain": lambda _, __: None,
    "SHADE": lambda model, x: Shade(model, x[:2], strength=1e-4),
    "REVE, refresh 1": lambda model, _: Reve(model, refresh=1),
    "REVE, refresh 10": lambda model, _: Reve(model, refresh=10),
}


def step(model: nn.Module, regularizer: Regularizer | None, x: Tensor, y: Tensor, steps: int) -> Callable[[], float]:
    """Return the mean seconds of a training step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-6, foreach=True)  # it trains for ever on one batch

    def once() -> None:
        loss = cross_entropy(model(x), y)
        extra = regularizer.loss(y) if regularizer is not None else None
        (loss if extra is None else loss + extra).backward()
        optimizer.step()
        optimizer.zero_grad()

    def wait() -> None:
        if x.is_cuda:
            torch.cuda.synchronize()

    def measure() -> float:
        clock = time.perf_counter if x.is_cuda else time.process_time
        wait()
        start = clock()
        for _ in range(steps):
            once()
        wait()
        return (clock() - start) / steps

    once()
    return measure


def sides(
    case: tuple[str, dict[str, Any], int], device: str, names: Iterable[str] = METHODS, steps: int = STEPS
) -> dict[str, Callable[[], float]]:
    kind, options, size = case
    torch.manual_seed(0)
    x, y = torch.randn(size, 3, 32, 32, device=device), torch.randint(10, (size,), device=device)
    first = models.build(kind, (3, 32, 32), 10, **options).to(device)
    found = {}
    for name in names:
        model = copy.deepcopy(first)
        found[name] = step(model, METHODS[name](model, x), x, y, steps)
    return found


def shade(rounds: int) -> None:
    """Publish SHADE's step on the narrowed wide ResNet beside the plain one."""
    made = sides(CASES[NARROW], "cpu", ("plain", "SHADE"), 1)
    faults: dict[str, list[int]] = {name: [] for name in made}

    def counted(name: str) -> float:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        seconds = made[name]()
        faults[name].append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
        return seconds

    plain, ours = interleave({name: partial(counted, name) for name in made}, rounds).values()
    counts = ", ".join(f"{statistics.median(each):.0f}" for each in faults.values())
    lines = [
        "| network | plain, ms | SHADE | page faults a step: plain, SHADE |",
        "|---|---|---|---|",
        f"| {NARROW} | {format_median([1e3 * each for each in plain])} | {format_ratio(ours, plain)} | {counts} |",
    ]
    publish_section("regularizers", "SHADE on the narrowed wide ResNet", lines)


def main() -> None:
    asked = make_parser(__doc__, 11)
    asked.add_argument("--shade", action="store_true", help="only SHADE on the narrowed wide ResNet")
    given = asked.parse_args()
    rounds = given.rounds
    pin_to_one_core()
    if given.shade:
        shade(3 * rounds)
        return
    names = list(METHODS)[1:]
    lines = [
        f"{rounds} rounds of {STEPS} steps. Medians [quartiles]; a step's time in ms, and over the plain network's.",
        "",
        f"| network | plain, ms | {' | '.join(names)} |",
        f"|---|---|{'---|' * len(names)}",
    ]
    cases = [(name, case, "cpu") for name, case in CASES.items()]
    if torch.cuda.is_available():
        cases += [(name, case, "cuda") for name, case in ON_GPU.items()]
    for title, case, device in cases:
        plain, *others = interleave(sides(case, device), rounds).values()
        ratios = " | ".join(format_ratio(other, plain) for other in others)
        lines.append(f"| {title} | {format_median([1e3 * each for each in plain])} | {ratios} |")
        print(lines[-1], flush=True)
    publish_section("regularizers", "SHADE and REVE beside the plain step", lines)


if __name__ == "__main__":
    main()
