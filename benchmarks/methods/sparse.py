"""What masks cost, what the removal of dead units gains, and what SNIP's scores cost.

    python -m benchmarks.methods.sparse [--rounds 15] [--only masks removal scores]

One core, one thread; the whole step through ``structlearn.prepare``, with fused SGD and momentum as in a run.

masks: the step with 10 % of the weights and all units, over the plain one.
removal: the step after SNIP and the removal of dead units, over the plain one, and over that of a dense network which
is built in the same shape.
scores: SNIP's scores for one batch over a step with that batch; and all of ``prepare``, with selection and removal.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import structlearn
from benchmarks.measure import format_median, format_ratio, interleave, make_parser, pin_to_one_core, publish_table
from structlearn import methods, models
from structlearn.interfaces.process_group import Collectives
from structlearn.sparse import weight_scores
from structlearn.sparse.prunable_layers import prunable_layers

CASES: dict[str, tuple[str, dict[str, Any], tuple[int, ...], int, int]] = {
    "LeNet-300-100, batch 60": ("mlp", {"widths": [300, 100]}, (1, 28, 28), 60, 50),
    "LeNet-300-100, batch 512": ("mlp", {"widths": [300, 100]}, (1, 28, 28), 512, 10),
    "sFC, batch 32": ("mlp", {"widths": [1000, 1000, 10]}, (1, 28, 28), 32, 10),
    "LeNet-5, batch 32": ("lenet", {}, (1, 28, 28), 32, 15),
    "ResNet-18, batch 32": ("resnet18", {}, (3, 32, 32), 32, 1),
}
"""Network, its options, the shape of a sample, the size of a batch, and the steps of a round."""
SCORED: tuple[str, dict[str, Any], tuple[int, ...], int] = ("resnet50", {}, (3, 224, 224), 16)
Batch = tuple[Tensor, Tensor]


def case(
    kind: str, options: dict[str, Any], shape: tuple[int, ...], size: int, classes: int = 10
) -> tuple[nn.Module, Batch]:
    torch.manual_seed(0)
    return models.build(kind, shape, classes, **options), (torch.randn(size, *shape), torch.randint(classes, (size,)))


def timed(call: Callable[[], object], times: int = 1) -> float:
    start = time.perf_counter()
    for _ in range(times):
        call()
    return 1e3 * (time.perf_counter() - start) / times


def stepping(run: structlearn.Training, batch: Batch, times: int) -> Callable[[], float]:
    """Return what measures the milliseconds of a step."""
    optimizer = run.optimizer(torch.optim.SGD, lr=1e-6, momentum=0.9, fused=True)  # it trains for ever on one batch

    def once() -> None:
        run.loss(run.model(batch[0]), batch[1]).backward()
        optimizer.step()
        optimizer.zero_grad()

    once()
    return partial(timed, once, times)


def size_of(model: nn.Module) -> int:
    return sum(each.numel() for each in model.parameters())


def masks(rounds: int) -> Iterator[str]:
    yield "| network | plain step, ms | masked over plain |"
    yield "|---|---|---|"
    for name, (*built, times) in CASES.items():
        net, batch = case(*built)
        masked = structlearn.prepare(net, methods.random(remove_units=False), batches=[batch])
        sides = {"masked": stepping(masked, batch, times), "plain": stepping(structlearn.prepare(net), batch, times)}
        found = interleave(sides, rounds if times == 1 else 3 * rounds)
        yield f"| {name} | {format_median(found['plain'])} | {format_ratio(*found.values())} |"


def removal(rounds: int) -> Iterator[str]:
    yield "| network | weights kept | parameters left | step over plain | over a dense one of that shape |"
    yield "|---|---|---|---|---|"
    for name in ("LeNet-300-100, batch 60", "ResNet-18, batch 32"):
        *built, times = CASES[name]
        net, batch = case(*built)
        plain = stepping(structlearn.prepare(net), batch, times)
        for share in (0.99, 0.999) if times == 1 else (0.97, 0.99):
            run = structlearn.prepare(net, methods.snip(share=share), batches=[batch])
            dense = run.export_model().train()
            for layer in prunable_layers(dense).values():
                layer.module.reset_parameters()
            sides = {"cut": stepping(run, batch, times), "dense": stepping(structlearn.prepare(dense), batch, times)}
            found = interleave(sides | {"plain": plain}, max(1, rounds // 2) if times == 1 else 2 * rounds)
            over = " | ".join(format_ratio(found["cut"], found[other]) for other in ("plain", "dense"))
            yield f"| {name} | {100 * (1 - share):g} % | {size_of(dense):,} of {size_of(net):,} | {over} |"


def scoring(rounds: int) -> Iterator[str]:
    yield "| network | step, ms | scores over a step | all of prepare (99 %) over a step |"
    yield "|---|---|---|---|"
    net, batch = case(*SCORED, classes=1000)
    alone = Collectives(torch.device("cpu"))
    sides = {
        "step": stepping(structlearn.prepare(net), batch, 1),
        "scores": partial(
            timed, partial(weight_scores.snip_scores, net, prunable_layers(net), [batch], cross_entropy, alone)
        ),
        "all": partial(timed, partial(structlearn.prepare, net, methods.snip(share=0.99), batches=[batch])),
    }
    found = interleave(sides, max(3, rounds // 3))
    over = " | ".join(format_ratio(found[side], found["step"]) for side in ("scores", "all"))
    yield f"| ResNet-50, 16 images of 224 x 224 | {format_median(found['step'])} | {over} |"


def main() -> None:
    tables, options = {"masks": masks, "removal": removal, "scores": scoring}, make_parser(__doc__, 15)
    options.add_argument("--only", nargs="+", choices=tables, default=list(tables))
    given = options.parse_args()
    pin_to_one_core()
    lines = [line for name in given.only for line in (*tables[name](given.rounds), "")]
    publish_table("sparse", "Sparse networks: median [quartiles]", lines)


if __name__ == "__main__":
    main()
