"""Halve every prunable set of many architectures, with structlearn and with Torch-Pruning.

    python experiments/methods/architectures/run.py [MODEL ...] [--only structlearn] [--results FOLDER]

Rows that the results already have are skipped. It needs torchvision, timm, transformers and torch-pruning.
"""

import argparse
import resource
import time
import warnings
from collections.abc import Callable, Iterator
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from zoo import ARCHITECTURES, HELD_OUT, Inputs, build, count_parameters, logits

from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.structure import Plan, Structure
from structlearn.structure.verify import wrong_sets

HERE: Final = Path(__file__).parent
STEPS: Final = 5
CPU_SECONDS: Final = {"structlearn": 60, "torch_pruning": 6}
"""The deadline of one trial."""
COLUMNS: Final = (
    "model", "held_out", "plain", "parameters", "embeddings", "seconds", "sets", "blocks", "wrong_sets", "removed",
    "trains", "trains_without_blocks", "failed", "error",
)  # fmt: skip
PEER_COLUMNS: Final = ("model", "recipe", "removed", "trains", "seconds", "error")

Trial = Iterator[dict[str, Any]]
"""Yields parts of a row, so that an error loses only what comes after it."""


def loss_falls(model: nn.Module, inputs: Inputs) -> bool:
    """Return whether `STEPS` steps of AdamW, or twice as many, lower the loss of one batch with random labels."""
    torch.manual_seed(0)
    with torch.no_grad():
        before = logits(model.eval(), inputs).flatten(0, -2)
    labels = torch.randint(before.shape[1], before.shape[:1])
    optimizer = torch.optim.AdamW(model.parameters(), 3e-4)
    for _ in range(2):  # without a warm-up, the first steps may overshoot
        for _ in range(STEPS):
            optimizer.zero_grad()
            cross_entropy(logits(model.train(), inputs).flatten(0, -2), labels).backward()
            optimizer.step()
        with torch.no_grad():
            after = logits(model.eval(), inputs).flatten(0, -2)
        if cross_entropy(after, labels) < cross_entropy(before, labels):
            return True
    return False


def percent_removed(model: nn.Module, before: int) -> float:
    return round(100 * (1 - count_parameters(model) / before), 1)


def with_structlearn(model: nn.Module, inputs: Inputs) -> Trial:
    before, start = count_parameters(model), time.process_time()
    structure = Structure(model, inputs)
    yield {"seconds": round(time.process_time() - start, 1), "sets": len(structure.sets)}
    yield {"blocks": len(structure.blocks), "failed": len(structure.failed)}
    yield {"wrong_sets": len(wrong_sets(structure, inputs))}
    structure.apply(Plan({name: tuple(range(max(1, size // 2))) for name, size in structure.widths.items()}))
    logits(model, inputs)
    yield {"removed": percent_removed(model, before)}
    yield {"trains": loss_falls(model, inputs)}
    if structure.blocks:
        structure.apply(structure.without_blocks(structure.blocks))
        yield {"trains_without_blocks": loss_falls(model, inputs)}


def with_torch_pruning(model: nn.Module, inputs: Inputs, recipe: str) -> Trial:
    from peer import prune

    before, shape, start = count_parameters(model), logits(model, inputs).shape, time.process_time()
    prune(model, inputs, recipe)
    yield {"seconds": round(time.process_time() - start, 1)}
    if logits(model, inputs).shape != shape:
        raise ValueError("the output has another shape")
    yield {"removed": percent_removed(model, before)}
    yield {"trains": loss_falls(model, inputs)}


def run_in_child(cpu_seconds: int, trial: Callable[..., Trial], *arguments: Any) -> dict[str, Any]:
    """Return the row of a trial, made in a forked process, which has its own copy of the model and a deadline."""

    def child(pipe: Connection) -> None:
        resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
        try:
            for part in trial(*arguments):
                pipe.send(part)
        except Exception as error:  # noqa: BLE001  any error is a result
            pipe.send({"error": " ".join(f"{type(error).__name__}: {error}".split())[:160]})
        pipe.send(None)

    context, row = get_context("fork"), {}
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=child, args=(writer,))
    process.start()
    writer.close()
    try:
        while (part := reader.recv() if reader.poll(20 * cpu_seconds) else False) is not None:
            if part is False:
                raise EOFError  # noqa: TRY301
            row |= part
    except EOFError:
        row["error"] = f"no result within {cpu_seconds} s of CPU time"
    process.kill()
    process.join()
    return row


def measure_structlearn(name: str, results: Path) -> None:
    """Add the model's row. The first row of a held-out model is also kept in a file of its own."""
    rows = ResumableCsv(results / "structlearn.csv", COLUMNS, ["model"])
    if rows.has(name):
        return
    (model, inputs), architecture = build(name), ARCHITECTURES[name]
    row = {"model": name, "held_out": name in HELD_OUT, "plain": architecture.is_plain}
    row |= {"parameters": count_parameters(model), "embeddings": architecture.embeddings}
    logits(model.eval(), inputs)
    row |= run_in_child(CPU_SECONDS["structlearn"], with_structlearn, model, inputs)
    if name in HELD_OUT:
        ResumableCsv(results / "first_attempt.csv", COLUMNS, ["model"]).append(row)
    rows.append(row)
    print(*row.values(), flush=True)


def measure_torch_pruning(name: str, results: Path) -> None:
    """Add a row for each recipe that is needed."""
    from peer import RECIPES

    rows, built = ResumableCsv(results / "torch_pruning.csv", PEER_COLUMNS, ["model", "recipe"]), None
    for group in RECIPES:
        for recipe in group:
            if not rows.has(name, recipe):
                built = built or build(name)
                row = run_in_child(CPU_SECONDS["torch_pruning"], with_torch_pruning, *built, recipe)
                rows.append({"model": name, "recipe": recipe} | row)
                print(name, recipe, *row.values(), flush=True)
        if any(row["model"] == name and row["recipe"] in group and float(row["removed"] or 0) > 0 for row in rows):
            return


def main() -> None:
    """Make the missing rows."""
    sides = {"structlearn": measure_structlearn, "torch_pruning": measure_torch_pruning}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", metavar="MODEL")
    parser.add_argument("--only", choices=sides)
    parser.add_argument("--results", type=Path, default=HERE / "results")
    arguments = parser.parse_args()
    if unknown := set(arguments.models) - set(ARCHITECTURES):
        parser.error(f"unknown models {', '.join(sorted(unknown))}; choose from {', '.join(ARCHITECTURES)}")
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    warm_up = Structure(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), torch.ones(2, 2))
    torch.optim.AdamW(warm_up.model.parameters())  # both import more of torch, which no trial should pay for
    for name in arguments.models or ARCHITECTURES:
        for side in [arguments.only] if arguments.only else sides:
            sides[side](name, arguments.results)


if __name__ == "__main__":
    main()
