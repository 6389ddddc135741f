"""Prints a table that compares `auto` on each task with the better of the two Adams, seed by seed."""

import argparse
from collections.abc import Iterator

import pandas as pd

from structlearn import analysis

SIDES = ["adam", "usual", "auto"]


def describe_task(losses: pd.DataFrame) -> list[str]:
    """Return a row's cells, given the loss of each seed and side."""
    means, errors = losses.mean(), losses.sem()
    differences = losses["auto"] - losses[means[["adam", "usual"]].idxmin()]
    distance = differences.mean() / differences.sem()
    verdict = "worse" if distance > 2 else "better" if distance < -2 else "level"
    return [*(f"{means[side]:.3g} ± {errors[side]:.1g}" for side in SIDES), f"{distance:+.1f}", verdict]


def rows(runs: pd.DataFrame) -> Iterator[list[str]]:
    """Yield the rows of the table."""
    yield ["part", "task", "Adam at 0.001", "Adam at the usual rate", "`auto`", "standard errors", "`auto` is"]
    yield ["---"] * 7
    for part, members in runs.groupby("config.part"):
        for score in members.dropna(axis="columns").filter(regex="_loss$"):
            losses = members.pivot_table(score, "config.seed", "config.optimizer")
            yield [str(part), score.removesuffix("_loss"), *describe_task(losses)]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir")
    for row in rows(analysis.load(parser.parse_args().run_dir).runs):
        print(f"| {' | '.join(row)} |")
