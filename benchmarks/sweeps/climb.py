"""The climb beside random search and Optuna's TPE: trials, rounds, and how good the winner is.

python -m benchmarks.sweeps.climb steplaw FILE   17 grids of language models, by Li et al. (2025)
python -m benchmarks.sweeps.climb landscapes     made-up error rates with noise, cliffs and plateaus
python -m benchmarks.sweeps.climb digits         real trainings of a small MLP, over rate and momentum

FILE is a CSV file with the columns N, D, lr, bs and "smooth loss" of the dense models in
https://github.com/step-law/steplaw (commit 32a8f4c).
"""

import argparse
import itertools
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean, stdev
from typing import NamedTuple

from benchmarks.measure import publish_section
from benchmarks.sweeps.climb_submitted import submit_climb
from benchmarks.sweeps.climb_tables import (
    DIGITS_SEEDS,
    LANDSCAPES,
    Problem,
    Values,
    digits_problems,
    landscape_problem,
    steplaw_problems,
)
from structlearn.jobs.sweep.climb import Climb, Score, make_axis, plan_climb

LANDSCAPE_SEEDS = 40
TPE_AT_ONCE = 4


class Replay(NamedTuple):
    """What a search has cost and found."""

    trials: int
    rounds: int
    winner: Values


Search = Callable[[Problem, int], Replay]
"""Replays a problem with a seed."""


def plan(problem: Problem) -> Climb:
    axes = [
        make_axis("tune", key, options["start"], low=options.get("min"), high=options.get("max"))
        for key, options in problem.tune.items()
    ]
    return plan_climb(axes, [{}], problem.outcome, lambda _: True)


def climb(problem: Problem, _seed: int) -> Replay:
    result = plan(problem)
    return Replay(len(result.trials), result.trials[-1].round, result.winner or result.trials[0].values)


def climb_without_bounds(problem: Problem, seed: int) -> Replay:
    return climb(replace(problem, tune={key: {"start": tune["start"]} for key, tune in problem.tune.items()}), seed)


def submitted_climb(problem: Problem, seed: int) -> Replay:
    """Climb through `submit`. Raises RuntimeError if that gives other trials or another winner than `plan`."""
    result, planned = submit_climb(problem, seed), plan(problem)
    if (result.trials, result.winner) != (planned.trials, planned.winner):
        raise RuntimeError(f"submit gives {result}, but the plan is {planned}")
    return Replay(len(result.trials), result.trials[-1].round, result.winner)


def best_of(problem: Problem, trials: Sequence[Values]) -> Values:
    def rank(values: Values) -> Score:
        outcome = problem.outcome(values)
        return outcome if isinstance(outcome, Score) else Score(math.inf)

    return min(trials, key=rank)


def random_search(problem: Problem, seed: int, trials: int) -> Replay:
    generator = random.Random(f"draws {seed}")
    draws = [
        {key: low * (high / low) ** generator.random() for key, (low, high) in problem.ranges.items()}
        for _ in range(trials)
    ]
    return Replay(trials, 1, best_of(problem, draws))


def tpe_search(problem: Problem, seed: int, trials: int) -> Replay:
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    space = {key: optuna.distributions.FloatDistribution(*ends, log=True) for key, ends in problem.ranges.items()}
    study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=seed))
    rounds = trials // TPE_AT_ONCE
    for _ in range(rounds):
        for trial in [study.ask(space) for _ in range(TPE_AT_ONCE)]:
            outcome = problem.outcome(trial.params)
            study.tell(trial, outcome.value if isinstance(outcome, Score) else math.inf)
    return Replay(trials, rounds, best_of(problem, [trial.params for trial in study.trials]))


def digits_grid(problem: Problem, _seed: int) -> Replay:
    pairs = itertools.product([0.1 * 2**step for step in range(-5, 6)], (0.2, 0.6, 0.8, 0.9, 0.95, 0.975))
    points = [{"lr": rate, "momentum": momentum} for rate, momentum in pairs]
    return Replay(len(points), 1, best_of(problem, points))


def format_row(name: str, search: Search, problems: Sequence[Problem]) -> str:
    replays = [search(problem, seed) for seed, problem in enumerate(problems)]
    regrets = [problem.regret(replay.winner) for problem, replay in zip(problems, replays, strict=True)]
    trials, rounds = fmean(replay.trials for replay in replays), fmean(replay.rounds for replay in replays)
    most_rounds, error = max(replay.rounds for replay in replays), stdev(regrets) / math.sqrt(len(regrets))
    costs = f"{trials:.1f} | {rounds:.2f} | {most_rounds}"
    return f"| {name} | {costs} | {fmean(regrets):.3f} ± {error:.3f} | {max(regrets):.2f} |"


def publish(title: str, measure: str, rows: Sequence[str]) -> None:
    head = [f"| search | trials | rounds | most rounds | mean {measure}, ± standard error | worst |", "|---" * 6 + "|"]
    publish_section("climb", title, [*head, *rows])


def measure_steplaw(path: Path) -> None:
    problems = steplaw_problems(path)
    searches: dict[str, Search] = {"climb, through submit": submitted_climb, "climb, no bounds": climb_without_bounds}
    for trials in (16, 24):
        searches[f"random, {trials}"] = partial(random_search, trials=trials)
        searches[f"TPE, {trials}"] = partial(tpe_search, trials=trials)
    rows = [format_row(name, search, problems) for name, search in searches.items()]
    publish("The grids of Li et al. (2025), each with nine starts or seeds", "loss above the best, %", rows)


def measure_landscapes() -> None:
    rows = []
    for name, options in LANDSCAPES.items():
        problems = [landscape_problem(seed, **options) for seed in range(LANDSCAPE_SEEDS)]
        rows.append(format_row(f"{name}: climb", climb, problems))
        trials = round(fmean(climb(problem, 0).trials for problem in problems))
        rows.append(format_row(f"{name}: random", partial(random_search, trials=trials), problems))
    publish(f"Made-up landscapes, each with {LANDSCAPE_SEEDS} seeds", "error above the best, points", rows)


def measure_digits() -> None:
    starts = (0.0001, 0.001, 0.1, 10.0)
    rows = [format_row(f"climb from {start:g}", climb, digits_problems(start)) for start in starts]
    problems = digits_problems(0.1)
    rows.append(format_row("full grid", digits_grid, problems))
    rows.append(format_row("random", partial(random_search, trials=24), problems))
    publish(f"An MLP on the digits, with {DIGITS_SEEDS} seeds for the trials", "error of fresh seeds, %", rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(dest="what", required=True)
    modes.add_parser("steplaw").add_argument("file", type=Path)
    modes.add_parser("landscapes")
    modes.add_parser("digits")
    arguments = parser.parse_args()
    if arguments.what == "steplaw":
        measure_steplaw(arguments.file)
    elif arguments.what == "landscapes":
        measure_landscapes()
    else:
        measure_digits()
