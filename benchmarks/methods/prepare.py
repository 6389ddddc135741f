"""Step time through ``structlearn.prepare`` against the same methods called by hand, in the right order.

    python -m benchmarks.methods.prepare [--rounds 15]

Both sides train the same network on the same random images with SGD, group-Lasso pruning, SHADE and a penalty, or with
no method at all: what remains is the cost of the interface. A network so small that a step is all overhead shows it in
microseconds, which a busy machine hides in the steps of larger ones.
"""

import time
from collections.abc import Callable

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table
from structlearn import methods as m
from structlearn import models
from structlearn.penalties import penalise
from structlearn.pruning import Norm
from structlearn.regularizers import Shade
from structlearn.structure import Structure

STEPS = 50
TINY_NETWORK_ROUNDS = 60


def sides(name: str, batch: int, *, with_methods: bool) -> dict[str, Callable[[], float]]:
    """One round of each side, as functions that return seconds a step."""
    torch.manual_seed(0)
    images, labels = torch.randn(batch, 1, 28, 28), torch.randint(10, (batch,))
    options = {"widths": (1000, 1000, 10)} if name == "mlp" else {}
    model = models.build(name, (1, 28, 28), 10, **options)

    methods = [m.norm(strength=1e-4), m.shade(strength=1e-4), m.l1_penalty(strength=1e-5)] if with_methods else []
    run = structlearn.prepare(model, *methods, example=images[:2])
    ours = run.optimizer(torch.optim.SGD, lr=0.01, momentum=0.9, fused=True)

    net: nn.Module = structlearn.prepare(model).model
    acting = []
    if with_methods:
        shade = Shade(net, images[:2], strength=1e-4)
        pruner = Norm(Structure(net, images[:2]), penalty="group_lasso", strength=1e-4, proximal=True)
        acting = [pruner, penalise(net, "l1", strength=1e-5)]
    theirs = torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.9, fused=True)

    def with_prepare() -> float:
        start = time.perf_counter()
        for _ in range(STEPS):
            run.loss(run.model(images), labels).backward()
            ours.step()
            ours.zero_grad()
        return (time.perf_counter() - start) / STEPS

    def by_hand() -> float:
        start = time.perf_counter()
        for _ in range(STEPS):
            loss = cross_entropy(net(images), labels)
            (loss + shade.loss(labels) if acting else loss).backward()
            for each in acting:
                each.before_step()
            theirs.step()
            for each in acting:
                each.after_step(theirs)
            theirs.zero_grad()
        return (time.perf_counter() - start) / STEPS

    return {"prepare": with_prepare, "by hand": by_hand}


def added() -> float:
    """Return the microseconds that the interface adds to a step: the least of many rounds, of a tiny network."""
    torch.manual_seed(0)
    x, y = torch.randn(4, 8), torch.randint(4, (4,))
    model = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 4))
    run = structlearn.prepare(model)
    ours = run.optimizer(torch.optim.SGD, lr=0.01, fused=True)
    theirs = torch.optim.SGD(model.parameters(), lr=0.01, fused=True)

    def with_prepare() -> float:
        start = time.perf_counter()
        for _ in range(100):
            run.loss(run.model(x), y).backward()
            ours.step()
            ours.zero_grad()
        return (time.perf_counter() - start) * 1e4

    def by_hand() -> float:
        start = time.perf_counter()
        for _ in range(100):
            cross_entropy(model(x), y).backward()
            theirs.step()
            theirs.zero_grad()
        return (time.perf_counter() - start) * 1e4

    found = interleave({"prepare": with_prepare, "by hand": by_hand}, TINY_NETWORK_ROUNDS)
    return min(found["prepare"]) - min(found["by hand"])


def main() -> None:
    rounds = make_parser(__doc__, 15).parse_args().rounds
    torch.set_num_threads(1)
    lines = [
        "| network | batch | methods | prepare, ms a step | by hand, ms a step | ratio |",
        "|---|---|---|---|---|---|",
    ]
    for name, batch in (("mlp", 32), ("lenet", 32), ("lenet", 128)):
        for with_methods in (False, True):
            both = sides(name, batch, with_methods=with_methods)
            interleave(both, 2)  # warm up
            found = interleave(both, rounds)
            ours, theirs = ([1e3 * seconds for seconds in found[side]] for side in ("prepare", "by hand"))
            shown = "norm, shade, l1" if with_methods else "none"
            lines.append(
                f"| {name} | {batch} | {shown} | {format_median(ours)} | {format_median(theirs)} | "
                f"{format_ratio(ours, theirs)} |"
            )
    lines += ["", f"What the interface adds to a step of any network: {added():.0f} us"]
    publish_table("prepare", "A step through structlearn.prepare against the same by hand: median [quartiles]", lines)


if __name__ == "__main__":
    main()
