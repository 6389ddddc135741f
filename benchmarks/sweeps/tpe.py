"""The search with TPE: how good its best setting is beside that of random search, and how long a decision takes.

python -m benchmarks.sweeps.tpe quality    an analytic loss in place of a training, through the real sampler
python -m benchmarks.sweeps.tpe decision   the work that a job does under the sweep's lock, up to the limits
"""

import argparse
import json
import math
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.measure import format_median, publish_section
from structlearn.jobs.sweep.file.expansion import parse_sweep
from structlearn.jobs.sweep.file.random_search import sample_settings
from structlearn.jobs.sweep.file.sweep_section import MAX_SEARCH_RUNS, MAX_SETTINGS
from structlearn.jobs.sweep.file.training_runs import TrainingKind
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.search.results import Result
from structlearn.jobs.sweep.search.tpe.drawing import expand_settings, open_runs
from structlearn.jobs.sweep.search.tpe.planning import new_search
from structlearn.jobs.sweep.search.tpe.sampler import suggest_setting
from structlearn.jobs.sweep.search.tpe.state import DrawnSetting, SearchState
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, Submission, SweepFolder

SPACE = {
    "optimizer.lr": {"log_uniform": [1e-5, 1]},
    "optimizer.momentum": {"uniform": [0, 0.99]},
    "optimizer.weight_decay": {"log_uniform": [1e-6, 0.1]},
    "data.batch_size": {"choice": [16, 32, 64, 128]},
}
SEEDS = 20
QUALITY_SEARCHES = ((20, 2), (60, 6), (60, 20))
"""The runs of a search, and how many of them train at once."""
DECISION_SEARCHES = ((100, 1), (MAX_SETTINGS, 1), (MAX_SETTINGS, MAX_SEARCH_RUNS // MAX_SETTINGS))
"""The settings of a search, and the seeds of each."""


def excess_loss(setting: Mapping[str, Any]) -> float:
    """Return a made-up loss with minimum 0: a valley in the effective rate, which diverges above 3."""
    lr, momentum, decay, batch = (setting[key] for key in SPACE)
    rate = lr / (1 - momentum) * 64 / batch
    if rate > 3:
        return math.inf
    return (math.log10(rate) + 1.5) ** 2 + 0.3 * (math.log10(decay) + 3) ** 2 + (momentum - 0.8) ** 2


def best_of_tpe(seed: int, runs: int, concurrent: int) -> float:
    """Return the best loss of a search whose runs all take equally long."""
    settings: list[dict[str, Any]] = []
    results: list[Result] = []
    for number in range(runs):
        ended = max(0, number - concurrent + 1)
        history = list(zip(settings, results[:ended] + [Result("open")] * (number - ended), strict=True))
        found = suggest_setting(SPACE, history, excess_loss, seed=seed, runs=runs)
        assert found is not None
        settings.append(found[0])
        results.append(Result("done", 1, found[1]) if math.isfinite(found[1]) else Result("failed"))
    return min(map(excess_loss, settings))


def measure_quality() -> None:
    lines = ["| runs | at once | random search | tpe | seeds on which tpe wins, ties, loses |", "|---|---|---|---|---|"]
    for runs, concurrent in QUALITY_SEARCHES:
        plain = [min(map(excess_loss, sample_settings(SPACE, runs, seed))) for seed in range(SEEDS)]
        learned = [best_of_tpe(seed, runs, concurrent) for seed in range(SEEDS)]
        signs = [(ours > theirs) - (ours < theirs) for ours, theirs in zip(learned, plain, strict=True)]
        tally = ", ".join(str(signs.count(sign)) for sign in (-1, 0, 1))
        lines.append(f"| {runs} | {concurrent} | {format_median(plain)} | {format_median(learned)} | {tally} |")
    publish_section("tpe", f"Best analytic loss of a search: median and quartiles over {SEEDS} seeds", lines)


def nearly_finished(folder: SweepFolder, settings: int, seeds: int, left: int) -> None:
    """Write the state of a search in which all but `left` settings are done. Their run folders are left out."""
    sweep = {"sampler": "tpe", "random": SPACE, "runs": settings, "seeds": seeds}
    values = {"run_dir": str(folder.path), "optimizer": {"name": "sgd"}, "sweep": sweep}
    source = parse_sweep(TrainingKind(), folder.path, values)
    search, *_ = new_search(source, source.file.resources)
    drawn = sample_settings(SPACE, settings - left, 0)
    label = expand_settings(search, drawn[:1]).runs[0].label
    runs = [PlannedRun(f"{number:012x}", label, source.file.resources) for number in range(len(drawn) * seeds)]
    for number, setting in enumerate(drawn):
        ids = [run.id for run in runs[number :: len(drawn)]]
        search.settings.append(DrawnSetting(setting, ids))
        search.results |= dict.fromkeys(ids, Result("done", 1, min(excess_loss(setting), 100)))
    with folder.locked():
        folder.save_runs({run.id: run for run in runs}, touched=())
        search.save()
    lines = (json.dumps(vars(Submission(0.0, "local", {"job": [run.id]}))) + "\n" for run in runs)
    (folder.metadata / "submissions.jsonl").write_text("".join(lines))


def time_decision(folder: SweepFolder) -> float:
    """Return the CPU seconds for drawing a setting, creating its runs and taking one. They then count as done."""
    began = time.process_time()
    with folder.locked():
        plan = Plan(folder)
        plan.advance("", stopping=lambda: False)
        assert plan.take_chosen("local", "job", resources=None, own=None)
        plan.save()
    seconds = time.process_time() - began
    search = SearchState.read(folder)
    assert search is not None
    search.results |= dict.fromkeys(open_runs(search, None), Result("done", 1, 1.0))
    search.save()
    return seconds


def measure_decision() -> None:
    lines = ["| settings | runs | CPU seconds |", "|---|---|---|"]
    for settings, seeds in DECISION_SEARCHES:
        with tempfile.TemporaryDirectory() as path:
            nearly_finished(folder := SweepFolder(Path(path)), settings, seeds, left=5)
            _, *times = (time_decision(folder) for _ in range(5))  # jobs import Optuna before they lock
            lines.append(f"| {settings:,} | {settings * seeds:,} | {format_median(times)} |")
    publish_section("tpe", "A job's decision in a search with TPE: median and quartiles", lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=("quality", "decision"))
    {"quality": measure_quality, "decision": measure_decision}[parser.parse_args().what]()
