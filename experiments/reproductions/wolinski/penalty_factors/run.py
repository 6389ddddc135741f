"""Prune Wolinski's CVNN under four penalties, whose layers have Bayesian or usual factors, at many strengths.

After Wolinski 2020, sections 4.6 and 4.8.

    python experiments/reproductions/wolinski/penalty_factors/run.py [FILE.yaml] [--results DIR] [--workers N]

All strengths are run under ``seeds`` seeds; then the one of each side that did best on the validation set, and
Wolinski's 1 / n, are run under further ones, up to ``best_seeds``. Each finished run appends a row to
``results/runs.csv``; runs that already have a row are skipped. Two run at a time, each on one thread of a process of
its own.

A run has the two phases of Wolinski 2020, section 4.8.1, with two shortcuts: pruning also ends after
``pruning_epochs``, and fine-tuning has a fixed number of epochs at each learning rate. The tested model is the one from
fine-tuning with the best validation accuracy.
"""

import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import cache
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import TypeAdapter

from structlearn import models
from structlearn.analysis.experiment import make_run_parser
from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc import data
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.data import DataSet, InMemoryLoader
from structlearn.pruning import Norm
from structlearn.structure import Structure
from structlearn.torch_utils.seeding import seed_for

sys.path.append(str(Path(__file__).resolve().parents[4]))

from experiments._shared.prune import PruneAndFineTune, use_one_thread

HERE = Path(__file__).parent


class Run(NamedTuple):
    """Choices of a run, as in the columns of these names."""

    seed: str
    penalty: str
    factors: str
    """bayesian, usual, or none: without a penalty."""
    exponent: str
    """lambda is 10 to this; with Bayesian factors, over the number of samples (Wolinski 2020, section 4.8.2)."""
    rate: str


RESULTS = ["strength", "state", "pruning_epochs", "pruning_ended_by", "parameters", "widths", "pruned_valid_accuracy",
           "valid_accuracy", "test_accuracy", "seconds"]  # fmt: skip
COLUMNS = [*Run._fields, *RESULTS]


def runs(plan: dict[str, Any], seed: int) -> Iterator[Run]:
    """All strengths under a seed."""
    for rate in plan["baseline_rates"]:
        yield Run(str(seed), "", "none", "", f"{rate:g}")
    for penalty, sides in plan["penalties"].items():
        for factors, grid in sides.items():
            for exponent in grid["exponents"]:
                for rate in grid["rates"]:
                    yield Run(str(seed), penalty, factors, f"{exponent:g}", f"{rate:g}")


def best_runs(plan: dict[str, Any], rows: Iterable[dict[str, str]]) -> Iterator[Run]:
    """Under the further seeds: the best strength of each side, by what was run under the first ones, and 1 / n."""
    first = [row for row in rows if int(row["seed"]) < plan["seeds"] and row["factors"] != "none"]
    scores: dict[tuple[str, str], dict[tuple[str, str], float]] = {}
    for row in first:
        valid = float(row["valid_accuracy"]) if row["state"] == "done" else 0.0
        side = scores.setdefault((row["penalty"], row["factors"]), {})
        side[row["exponent"], row["rate"]] = side.get((row["exponent"], row["rate"]), 0.0) + valid
    for seed in map(str, range(plan["seeds"], plan["best_seeds"])):
        for rate in plan["baseline_rates"]:
            yield Run(seed, "", "none", "", f"{rate:g}")
        for (penalty, factors), side in scores.items():
            best = max(side, key=lambda each: side[each])
            theory = [each for each in side if factors == "bayesian" and each[0] == "0"]
            for exponent, rate in dict.fromkeys([best, *theory]):
                yield Run(seed, penalty, factors, exponent, rate)


class Training(PruneAndFineTune):
    """The training of one CVNN under a run's penalty."""

    def __init__(self, plan: dict[str, Any], run: Run, dataset: DataSet, feed: InMemoryLoader) -> None:
        torch.manual_seed(seed_for(int(run.seed), "init"))
        network = models.build("cvnn", dataset.input_shape, dataset.outputs, width=plan["width"])
        network = network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]
        bare = run.factors == "none"
        samples = len(dataset.train) if run.factors == "bayesian" else 1
        self.strength = 0.0 if bare else 10 ** float(run.exponent) / samples
        penalty: Any = "l2" if bare else run.penalty
        pruner = Norm(
            Structure(network, torch.zeros(2, *dataset.input_shape)),
            penalty=penalty,
            factors="bayesian" if run.factors == "bayesian" else "usual",
            strength=self.strength,
            threshold=plan["threshold"],
            proximal=penalty != "l2",
            patience=plan["patience"],
        )
        optimizer = torch.optim.SGD(network.parameters(), lr=float(run.rate), momentum=plan["momentum"], fused=True)
        super().__init__(network, pruner, optimizer, feed)


@cache
def samples(config: str, seed: int) -> tuple[DataSet, InMemoryLoader]:
    """The images of a seed, and who feeds them: read once in a process."""
    made: Any = TypeAdapter(DataConfig).validate_python(yaml_io.parse_yaml(config, "data"))
    dataset = data.load_dataset(made, seed)
    return dataset, InMemoryLoader(
        dataset, made, torch.device("cpu"), seed=seed, rank=0, world_size=1, channels_last=True
    )


def train(plan: dict[str, Any], run: Run) -> dict[str, Any]:
    """One run's row."""
    dataset, feed = samples(yaml_io.dump_yaml(plan["data"]), int(run.seed))
    start = time.perf_counter()
    training = Training(plan, run, dataset, feed)
    results = run._asdict() | training.run_phases(plan)
    return results | {
        "strength": f"{training.strength:.6g}",
        "parameters": sum(parameter.numel() for parameter in training.network.parameters()),
        "widths": "/".join(map(str, training.pruner.structure.widths.values())),
        "seconds": f"{time.perf_counter() - start:.1f}",
    }


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--workers", type=int, default=2, help="processes at a time")
    arguments = options.parse_args()
    plan = yaml_io.load_yaml(arguments.file)
    rows = ResumableCsv(arguments.results / "runs.csv", COLUMNS, key=Run._fields)
    context = get_context("spawn")  # torch's threads do not survive a fork
    with ProcessPoolExecutor(arguments.workers, mp_context=context, initializer=use_one_thread) as pool:

        def make(every: Iterable[Run]) -> None:
            for done in as_completed([pool.submit(train, plan, run) for run in every if not rows.has(*run)]):
                row = done.result()
                rows.append(row)
                print(" ".join(str(row[name]) for name in COLUMNS), flush=True)

        make(run for seed in range(plan["seeds"]) for run in runs(plan, seed))
        make(best_runs(plan, rows))


if __name__ == "__main__":
    main()
