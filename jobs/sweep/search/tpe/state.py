"""The persistent state of a search, in ``sweep/search.json``: the sweep file, the settings so far, and their results.

It is modified under the sweep's lock, and replaced atomically. Results are cached from the runs' records.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from structlearn.arguments.selected_epoch import Rule
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.search.halving.promotion import Trial
from structlearn.jobs.sweep.search.interface import Room
from structlearn.jobs.sweep.search.results import Objective, Result, mean_result, read_progress
from structlearn.jobs.sweep.search.state_file import read_state_file
from structlearn.jobs.sweep.search.tpe.sampler import History
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.stored_file import StoredFile, decode_object, encode_values
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from structlearn.jobs.sweep.trial_ranking import best_trial
from structlearn.migrations.search_json import upgrade_search

_SCORED: Final = ("done", "diverged", "paused")
_ENDED_FILE: Final = "search-ended.json"
"""The state of a search whose folder has since been given to a sweep with another sampler."""


@dataclass
class DrawnSetting:
    """A setting that was drawn.

    Attributes:
        values: its value for each key of `sweep.random`.
        runs: the ids of its runs. Empty if it does not fit the current sweep file; it then does not count.
    """

    values: Annotated[dict[str, Any], "values"]
    runs: Annotated[list[str], "runs"]


@dataclass
class SearchState:
    """A search. Changes stay in memory until :meth:`save`.

    Attributes:
        folder: the sweep's folder.
        script, run_dir, file, site, directory: the fields of its `stored_file`.
        space: the distributions of `sweep.random`.
        seed: `sweep.seed`.
        runs: `sweep.runs`.
        objective: the score by which settings are compared.
        halved: whether the runs are under successive halving.
        runs_per_setting: the most runs that a setting has, with seeds and grid.
        concurrent_runs: the number of runs that should train at the same time, if the cluster has room.
        workers: the number of jobs that train them on the current cluster.
        settings: all settings that were drawn, in order.
        results: the last known result of each run, by its id.
        unreported: runs that have ended before their own job could say so, with the Unix time at which that was seen.
        unwritten: the number of final settings whose runs may not exist yet, because a job died while creating them.
        exhausted: whether the space has no further valid setting.
        error: why the last attempt to draw a setting failed; empty if it did not.
        follows_answer: whether the results of scripts follow `monitor.answer`.
    """

    folder: SweepFolder
    script: Annotated[bool, "script"]
    run_dir: Annotated[str, "run_dir"]
    file: Annotated[dict[str, Any], "file"]
    site: Annotated[str | None, "site"]
    directory: Annotated[str, "directory"]
    space: Annotated[dict[str, Any], "space"]
    seed: Annotated[int, "seed"]
    runs: Annotated[int, "runs"]
    objective: Annotated[Objective, "objective"]
    halved: Annotated[bool, "halved"]
    runs_per_setting: Annotated[int, "runs_per_setting"] = 1
    concurrent_runs: Annotated[int, "concurrent_runs"] = 1
    workers: Annotated[int, "workers"] = 1
    settings: Annotated[list[DrawnSetting], "settings"] = field(default_factory=list)
    results: Annotated[dict[str, Result], "results"] = field(default_factory=dict)
    unreported: Annotated[dict[str, float], "unreported"] = field(default_factory=dict)
    unwritten: Annotated[int, "unwritten"] = 0
    exhausted: Annotated[bool, "exhausted"] = False
    error: Annotated[str, "error"] = ""
    follows_answer: Annotated[bool, "follows_answer"] = True

    @classmethod
    def read(cls, folder: SweepFolder, *, even_ended: bool = False) -> SearchState | None:
        """Load a sweep's search; None if it has none. Raises ConfigError if the file is damaged."""
        ended = even_ended and not path_exists(folder.search_file)
        path = folder.metadata / _ENDED_FILE if ended else folder.search_file

        def parse(content: bytes) -> SearchState:
            values = json.loads(content, object_hook=decode_object)
            objective = from_json(Objective, values.pop("objective"))  # reading a result may complete it
            values = upgrade_search(values, lambda run: objective.read_result(read_progress(folder.run_dir(run))))
            values["results"] = {run: Result(*each) for run, each in values["results"].items()}
            return from_json(cls, values, folder=folder, objective=objective)

        consequence = "the runs stay, but the search learns only from the random ones among them"
        return read_state_file(path, parse, consequence)

    def save(self) -> None:
        """Write the file. The caller must hold the sweep's lock."""
        text = json.dumps(encode_values(to_json(self)), separators=(",", ":"))
        write_atomically(self.folder.search_file, text + "\n")

    @property
    def stored_file(self) -> StoredFile:
        """The sweep file, from which jobs make the runs of further settings."""
        return StoredFile(self.script, self.run_dir, self.file, self.site, self.directory, kept_draws={})

    @property
    def drawn(self) -> int:
        """The number of settings that count towards `sweep.runs`."""
        return sum(bool(setting.runs) for setting in self.settings)

    @property
    def undrawn(self) -> int:
        """The number of settings that are still to be drawn."""
        return 0 if self.exhausted else max(0, self.runs - self.drawn)

    @property
    def remaining(self) -> int:
        """The number of settings whose runs do not exist yet."""
        return self.undrawn + self.unwritten

    def fit_workers(self, room: Room) -> None:
        """Size the pool of jobs: as many as the search wants, and the cluster has room for."""
        self.workers = max(1, min(self.concurrent_runs, room(Resources(**self.file["resources"]))))

    def describe(self) -> dict[str, Any]:
        """Return the search's progress as plain values, for ``--json``."""
        return {
            "sampler": "tpe",
            "objective": self.objective.name,
            "mode": self.objective.mode or None,
            "drawn": self.drawn - self.unwritten,
            "remaining": self.remaining,
            "workers": self.workers,
        }

    def refresh_results(self, trials: Mapping[str, Trial], new_rules: Mapping[str, Rule]) -> None:
        """Read the results that may have changed. The `trials` of halving show which paused runs have moved."""
        for run in (run for setting in self.settings for run in setting.runs):
            known, trial = self.results.get(run, Result()), trials.get(run)
            at_same_rung = trial and trial.epoch == known.epoch and trial.can_continue
            if known.state == "done" or (known.state == "paused" and at_same_rung):
                continue
            progress = read_progress(self.folder.run_dir(run), new_rules.get(run))
            has_moved = trial and not trial.is_at_rest
            if progress.lacks_record and known.state in _SCORED and not has_moved:
                continue  # its record is lost, so the known result is all that is left
            self.results[run] = self.objective.read_result(progress)

    def keep_lost_results(self, earlier: SearchState, reselected: Collection[str]) -> None:
        """Take the results that cannot be read again from an earlier search, if they are by the same rule."""
        if (earlier.objective.name, earlier.halved) != (self.objective.name, self.halved):
            return
        for run, result in earlier.results.items():
            is_valid = result.state in _SCORED and run not in reselected
            if is_valid and read_progress(self.folder.run_dir(run)).lacks_record:
                self.results[run] = result
                self.objective.mode = self.objective.mode or earlier.objective.mode

    def find_best(self) -> tuple[tuple[str, ...], float] | None:
        """Return the runs and the signed score of the best setting that is done."""
        results = [(self.result_of(setting), tuple(setting.runs)) for setting in self.settings if setting.runs]
        scores = {runs: each.score for each, runs in results if each.state == "done" and each.score is not None}
        if not scores:
            return None
        runs = best_trial(scores, sorted(scores).index)
        return runs, scores[runs]

    @property
    def remembered(self) -> set[str]:
        """The finished runs that need no files any more: all but the best setting's. Halving knows its own."""
        if self.halved:
            return set()
        best, _ = self.find_best() or ((), 0)
        return {run for run, result in self.results.items() if result.state in {"done", "diverged"}}.difference(best)

    def mark_purged(self, states: Iterable[RunStatus]) -> list[RunStatus]:
        """Return the states in which the remembered runs are done, whatever their folders say."""
        remembered = self.remembered
        return [
            state.as_purged() if state.id in remembered and state.kind not in {"done", "running"} else state
            for state in states
        ]

    def result_of(self, setting: DrawnSetting) -> Result:
        """Return the mean result of a setting's runs."""
        return mean_result([self.results.get(run, Result()) for run in setting.runs])

    def history(self) -> History:
        """Return the settings that count, with their results."""
        return [(setting.values, self.result_of(setting)) for setting in self.settings if setting.runs]

    @staticmethod
    def end(folder: SweepFolder) -> None:
        """Stop drawing settings, but keep the state for a later search. The caller must hold the sweep's lock."""
        folder.search_file.replace(folder.metadata / _ENDED_FILE)
