"""Measure the errors of estimated eigenvalues against n / p, and how often the sample's extremes are too far out.

    python experiments/reproductions/hayou/eigenvalues/run.py [FILE.yaml] [--only PART ...] [--runs FOLDER]

Each section of the file is a part, and gives one table in ``results``. All on one thread.
"""

from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

import structlearn
from structlearn.analysis.experiment import make_run_parser, save_measurements
from structlearn.hpc.config import yaml_io
from structlearn.hpc.trained.covariance_spectra import RunSpectra
from structlearn.spectrum import ESTIMATORS
from structlearn.spectrum.denoising import draw_population_spectrum, draw_sample_spectrum
from structlearn.spectrum.eigenvalue_checks import MIN_DEGREES_OF_FREEDOM, Values
from structlearn.spectrum.estimates import clean_eigenvalues
from structlearn.spectrum.estimation_errors import PopulationCovariance
from structlearn.spectrum.sample_covariance import decompose_covariance
from structlearn.torch_utils.seeding import make_generator

HERE = Path(__file__).parent
Plan = dict[str, Any]
Found = Iterator[dict[str, Any]]
Chance = np.random.Generator


def levels(p: int) -> Values:
    """Return 10, 3 and 1 for 40, 40 and 20 % of the eigenvalues."""
    return np.array([10.0, 3.0, 1.0])[np.searchsorted([0.4, 0.8], (np.arange(p) + 0.5) / p)]


def factors(p: int, chance: Chance) -> Values:
    """Return the correlation matrix of a market: one factor in all features, and one in each of ten sectors."""
    loadings = np.column_stack([np.ones(p), np.arange(p)[:, None] % 10 == np.arange(10)]) * chance.uniform(
        0.2, 0.7, (p, 11)
    )
    return loadings @ loadings.T + np.diag(1 - np.square(loadings).sum(1))


POPULATIONS: dict[str, Callable[[int, Chance], Values]] = {
    "as in training": lambda p, chance: np.diag(draw_population_spectrum(p, chance)),
    "identity": lambda p, _: np.eye(p),
    "1, 3, 10": lambda p, _: np.diag(levels(p)),
    "power law": lambda p, _: np.diag(1 / np.arange(1, p + 1)),
    "market": factors,
    "gap": lambda p, _: np.diag(np.where(np.arange(p) < 0.3 * p, 1e4, 1)),
    "Toeplitz": lambda p, _: 0.9 ** np.abs(np.arange(p)[:, None] - np.arange(p)),
    "heavy tails": lambda p, _: np.diag(levels(p)),
}


def samples(name: str, covariance: Values, count: int, chance: Chance) -> Values:
    """Draw normal samples; Student's with 5 degrees of freedom for heavy tails; standardised ones of the market."""
    rows = chance.standard_normal((count, len(covariance))) @ np.linalg.cholesky(covariance).T
    if name == "heavy tails":
        return rows * np.sqrt(3 / chance.chisquare(5, (count, 1)))
    return rows / rows.std(0, ddof=1) if name == "market" else rows


def scored(rows: Values, truth: PopulationCovariance, seed: int) -> Found:
    """Yield the errors of each estimator and of the oracle on one set of samples."""
    sample = decompose_covariance(rows, vectors=True)
    found = {name: clean_eigenvalues(sample, name, seed) for name in ESTIMATORS} | {"oracle": truth.oracle(sample)}
    for name, values in found.items():
        more = {
            "unseen": values[sample.eigenvalues == 0].sum() / truth.eigenvalues.sum(),  # outside the samples' span
            "effective": sample.effective_samples / len(rows),
        }
        yield {"estimator": name, **truth.errors(values, sample)._asdict(), **more}


def averaged(rows: list[dict[str, Any]], **keys: Any) -> Found:
    """Yield each estimator's means over the draws, and the standard errors of its differences from the autoencoder."""
    frames = dict(list(pd.DataFrame(rows).set_index("estimator").groupby("estimator", sort=False)))
    for name, frame in frames.items():
        row = keys | {"estimator": name, **frame.mean()}
        for error in ("matrix", "population"):
            row[f"{error}_se"] = pd.Series(frame[error].to_numpy() - frames["autoencoder"][error].to_numpy()).sem()
        yield row


def degrees(ratio: float, p: int) -> int:
    return max(MIN_DEGREES_OF_FREEDOM, round(ratio * p))


def simulated(plan: Plan, _: Path) -> Found:
    """All estimators on the same draws, which are shared among the autoencoder's seeds."""
    p = plan["features"]
    for ratio, (place, (name, made)) in product(plan["ratios"], enumerate(POPULATIONS.items())):
        n, rows = degrees(ratio, p), []
        for draw in range(plan["draws"]):
            chance = make_generator(draw, "test", place, n)
            truth = PopulationCovariance(made(p, chance))
            rows += scored(samples(name, truth.covariance, n + 1, chance), truth, draw % plan["seeds"])
        yield from averaged(rows, case=name, ratio=ratio, p=p, n=n)


def extremes(plan: Plan, _: Path) -> Found:
    """The sample's largest and smallest eigenvalue over the population's, and how often they are further out."""
    for name, p in product(("identity", "1, 3, 10", "power law"), plan["features"]):
        truth, chance = np.diag(POPULATIONS[name](p, make_generator(0, "test"))), make_generator(0, "test", p)
        drawn = (
            np.array([draw_sample_spectrum(truth, plan["ratio"] * p, chance) for _draw in range(plan["draws"])]) / truth
        )
        largest, smallest = drawn[:, 0], drawn[:, -1]
        yield {
            "case": name, "p": p, "ratio": plan["ratio"], "above": (largest > 1).mean(), "below": (smallest < 1).mean(),
            "largest": largest.mean(), "smallest": smallest.mean(),
        }  # fmt: skip


def network(plan: Plan, runs: Path) -> Found:
    """The population is that of all training and validation images; samples are drawn from it without replacement."""
    structlearn.train({"optimizer": {"name": "sgd"}} | plan["run"] | {"run_dir": str(runs)}, progress="none")
    parts = [RunSpectra(runs, part, RunSpectra(runs, part).available) for part in ("train", "valid")]
    for kind in ("activations", "gradients"):
        blocks = [block for part in parts for block in part.rows(plan[kind], gradients=kind == "gradients")]
        everything = torch.cat(blocks).numpy()
        truth, p = PopulationCovariance(np.cov(everything.T)), everything.shape[1]
        print(kind, everything.shape, flush=True)
        for ratio in plan["ratios"]:
            n, rows = degrees(ratio, p), []
            for draw in range(plan["draws"]):
                rows += scored(
                    everything[make_generator(draw, "test", n).choice(len(everything), n + 1, replace=False)], truth, 0
                )
            yield from averaged(rows, case=kind, ratio=ratio, p=p, n=n)


PARTS = {each.__name__: each for each in (simulated, extremes, network)}


def main() -> None:
    options = make_run_parser(__doc__, HERE)
    options.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    options.add_argument("--runs", type=Path, default=Path("runs/eigenvalues"), help="the folder of the trained run")
    given = options.parse_args()
    torch.set_num_threads(1)
    plan = yaml_io.load_yaml(given.file)
    for part in given.only:
        save_measurements({part: pd.DataFrame(PARTS[part](plan[part], given.runs))}, given.results)


if __name__ == "__main__":
    main()
