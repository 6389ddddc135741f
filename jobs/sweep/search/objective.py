"""The score that a search optimizes: read it from the records of runs, and average it over the runs of a setting."""

import json
import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from structlearn.arguments.score_names import mode_by_name
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_FILE, read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.attempts import is_cancelled, needs_manual_retry, read_attempts
from structlearn.jobs.sweep.expansion import ExpandedSweep
from structlearn.jobs.sweep.script_results import read_best_value, script_answer
from structlearn.jobs.sweep.script_runs import ScriptRun
from structlearn.jobs.sweep.search.tpe import Result


@dataclass
class Objective:
    """The score by which settings are compared.

    Attributes:
        name: its name in the runs' records.
        mode: "min" or "max"; empty until the first record has been read, which knows the direction of its metrics.
    """

    name: str
    mode: str = ""

    def read_result(self, run_dir: Path) -> Result:
        """Return a run's result: the score of its selected model if it is done, or that at its rung."""
        status = read_status(run_dir)
        done, epoch = status.get("state") == "done", int(status.get("epoch", 0))
        if not done:
            attempts = read_attempts(run_dir)
            if is_cancelled(attempts) or not (run_dir / CONFIG_FILE).exists():
                return Result("cancelled")
            if needs_manual_retry(attempts):
                return Result("failed")
            if not paused_epoch(status):
                return Result("open")
        try:
            score = self.read_score(run_dir, status)
        except (OSError, RuntimeError):  # the next job reads it again
            score = None
        if score is None:
            return Result("failed", epoch)
        return Result("done" if done else "paused", epoch, self.signed(score))

    def read_score(self, run_dir: Path, status: Mapping[str, Any]) -> float | None:
        """Return the score of a run that is done or paused; None if it has diverged, or has no finite one.

        Raises:
            OSError, RuntimeError: its record cannot be read.
        """
        from structlearn.hpc.script.script_record import has_diverged  # loads h5py

        done = status.get("state") == "done"
        if "diverged" in {status.get("ended_by"), status.get("failed")}:
            return None
        if "logged" not in status:
            score = self._read_epoch(run_dir, 0 if done else int(status.get("epoch", 0)))
        elif has_diverged(status["logged"], self.name) or self.name not in status["logged"]:
            return None
        elif done and script_answer(run_dir, self.name) == "best":
            score = read_best_value(run_dir, self.name, self.mode, default=status["logged"][self.name])
        else:
            score = status["logged"][self.name]
        return score if math.isfinite(score) else None

    def signed(self, score: float) -> float:
        """Negate a score if higher values are better."""
        return score if self.mode == "min" else -score

    def _read_epoch(self, run_dir: Path, epoch: int) -> float:
        """Return the score after an epoch, or for 0 that of the selected model; NaN if the record has none."""
        try:
            with open_unlocked(run_dir / RECORD_FILE) as file:
                table = file["epochs"]
                epochs = table["epoch"][()].tolist()
                row = epochs.index(epoch or file.attrs.get("answer_epoch", max(epochs)))
                names = (self.name, "valid_loss")
                score, loss = (float(table[name][row]) if name in table else math.nan for name in names)
                modes = json.loads(file.attrs.get("metrics", "{}"))
        except (KeyError, ValueError):
            return math.nan
        if self.name == "valid_accuracy" and math.isnan(score) and math.isfinite(loss) and not self.mode:
            self.name, score = "valid_loss", loss  # custom data have turned out to be a regression
        if not self.mode and math.isfinite(score):
            short = self.name.removeprefix("valid_")
            self.mode = modes.get(short) or mode_by_name(short) or "max"
        return score


def choose_objective(sample: ExpandedSweep, user: str) -> Objective:
    """Return the metric of halving, or else the runs' monitor. Raises ConfigError if `user` cannot compare by it."""
    scripts = [run.launch for run in sample.runs if isinstance(run, ScriptRun)]
    configs = [] if scripts else [run.config for run in sample.runs]
    monitors = {(each.monitor, each.mode) if each.monitor else ("valid_loss", "min") for each in scripts} | {
        (each.monitor.name, each.monitor.mode or "") if each.monitor else ("valid_accuracy", "") for each in configs
    }
    if len(monitors) > 1 and not sample.halving:
        raise ConfigError(f"{user} optimizes the monitor, which varies over the runs; give one for all")
    name, mode = min(monitors)
    if sample.halving and (len(monitors) > 1 or sample.halving.metric != name or sample.halving.mode):
        name, mode = str(sample.halving.metric), sample.halving.mode or ""
    if any(config.data.validation == 0 for config in configs):
        raise ConfigError(
            f"{user} compares runs by {name}, but data.validation is 0; hold some samples out, for example "
            f"data.validation: 0.1"
        )
    is_loss = name == "valid_loss" or any(getattr(each.data, "task", "") == "regression" for each in configs)
    if is_loss and name in {"valid_loss", "valid_accuracy"} and sample.kind.loss_columns(sample.runs):
        raise ConfigError(
            f"{user} would compare runs by valid_loss, but the loss varies over them; make one of their "
            "metrics the monitor"
        )
    return Objective(name, mode)


def mean_result(results: Sequence[Result]) -> Result:
    """Return the result of a setting, from those of its runs. Cancelled runs do not count.

    If some runs have failed, it counts as paused before the first epoch: behind all settings without such a run.
    """
    counted = [each for each in results if each.state != "cancelled"]
    states, scores = {each.state for each in counted}, [each.score for each in counted if each.score is not None]
    if "open" in states or not scores:
        return Result("open" if "open" in states else "failed" if counted else "cancelled")
    epoch = 0 if "failed" in states else round(statistics.fmean(each.epoch for each in counted))
    return Result("done" if states == {"done"} else "paused", epoch, statistics.fmean(scores))
