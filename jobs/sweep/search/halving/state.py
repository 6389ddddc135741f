"""The persistent state of successive halving, in ``sweep/halving.json``: the rule, and each run's scores at the rungs.

It is modified under the sweep's lock, and replaced atomically. Scores are cached from the runs' records, so that a
decision reads one file instead of thousands. Scores that a killed job did not copy are copied by the next command.
"""

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from structlearn.arguments.selected_epoch import Rule
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.config.halving_rung import paused_epoch
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import RECORD_FILE
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.halving_rule import Halving, check_trial_count
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.search.halving.promotion import HalvingDecision, Trial, apply_halving_rule
from structlearn.jobs.sweep.search.results import read_epoch_scores, read_progress
from structlearn.jobs.sweep.search.state_file import REBUILT_FROM_RECORDS, read_state_file
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from structlearn.migrations.halving_json import upgrade_halving


@dataclass
class HalvingState:
    """The trials of a sweep under halving, by run id. Changes stay in memory until :meth:`save`."""

    folder: SweepFolder
    rule: Halving
    trials: dict[str, Trial] = field(default_factory=dict)
    parallel: dict[str, int] = field(default_factory=dict)
    """The most runs that train at a time, for each :func:`resources_key`."""
    growing: bool = False
    """Whether a search has settings left to draw."""
    new_rules: Mapping[str, Rule] = field(default_factory=dict)
    """The rules that a submission is about to request for runs. They are not stored."""

    @classmethod
    def read(cls, folder: SweepFolder) -> HalvingState | None:
        """Load a sweep's halving state; None if it does not use halving. Raises ConfigError if the file is damaged."""

        def parse(content: bytes) -> HalvingState | None:
            values = upgrade_halving(json.loads(content))
            rule = Halving(**values["rule"])
            trials = {trial["id"]: from_json(Trial, trial) for trial in values["trials"]}
            return cls(folder, rule, trials, values["parallel"], values["growing"]) if trials else None

        return read_state_file(folder.halving_file, parse, REBUILT_FROM_RECORDS)

    def save(self) -> None:
        """Write the file. The caller must hold the sweep's lock."""
        trials = list(map(to_json, self.trials.values()))
        values = {"rule": asdict(self.rule), "parallel": self.parallel, "trials": trials, "growing": self.growing}
        write_atomically(self.folder.halving_file, json.dumps(values, separators=(",", ":")) + "\n")

    def decide(self) -> HalvingDecision:
        """Apply the halving rule to the trials as they are in memory."""
        return apply_halving_rule(self.rule, self.trials.values(), growing=self.growing)

    def enroll(
        self, rule: Halving, runs: Sequence[Run], states: Sequence[RunStatus], loss_columns: Mapping[str, str] | None
    ) -> None:
        """Let exactly these runs compete, under a possibly new rule. Raises ConfigError if there are too many."""
        named = {run.id for run in runs}
        check_trial_count(len(self.trials.keys() | named))
        differ, columns = loss_columns is not None, loss_columns or dict.fromkeys(named, "valid_loss")
        other_rungs = replace(rule, metric=self.rule.metric) != self.rule or rule.column != self.rule.column
        for old in self.trials.values():
            other_loss = old.loss_column != columns.get(old.id, old.loss_column) or (differ and rule != self.rule)
            if other_rungs or other_loss:  # its scores are read again
                self.trials[old.id] = Trial(old.id, old.setting, old.epochs, old.needs, until=min(old.until, 1))
        self.rule, live = rule, {state.id for state in states if state.kind in {"pending", "running"}}
        for run in runs:
            setting = _short_hash(run.identity() | {"seed": None, "ranks": run.resources.ranks})
            if run.id not in self.trials:
                self.trials[run.id] = Trial(run.id, setting, run.epochs, until=int(run.id in live))
            self.trials[run.id].setting = setting  # new seeds join it, also after a change of metrics or monitor
            needs = self.trials[run.id].needs = resources_key(run.resources)
            self.trials[run.id].loss_column = columns[run.id]
            self.parallel[needs] = run.resources.parallel * run.resources.side_by_side
        for trial in self.trials.values():
            trial.aside = trial.id not in named

    def add_trials(self, runs: Sequence[Run], loss_columns: Mapping[str, str] | None) -> None:
        """Let further runs compete under the same rule."""
        added = HalvingState(self.folder, self.rule, parallel=self.parallel)
        added.enroll(self.rule, runs, (), loss_columns)
        for run, trial in added.trials.items():
            known = self.trials.setdefault(run, trial)
            known.aside, known.needs = False, trial.needs

    def refresh_trial(self, trial: Trial) -> None:
        """Update a trial from its run folder. Its job releases it if it is at its rung, done, failed or cancelled."""
        run = read_progress(self.folder.run_dir(trial.id), self.new_rules.get(trial.id))
        if trial.is_at_rest and run.lacks_record and run.state not in {"failed", "cancelled"}:
            return
        trial.state, status = run.state, run.status
        done, paused = trial.done, paused_epoch(status)
        if done or trial.out or paused >= trial.until:
            scores, selected_epoch, trial.incomparable, trial.minimized = read_epoch_scores(
                run, trial.loss_column, self.rule
            )
            trial.until = 0
            if self.rule.mode and not (done or paused) and 0 < max(scores, default=0) < trial.epoch:
                return  # a script without checkpoints has begun again, and keeps the rungs that it had reached
            trial.epoch = int(status.get("epoch", 0)) if done or paused else max(scores, default=0)
            trial.unread = bool(trial.epoch) and not scores
            rungs = self.rule.rungs(trial.epoch if done else min(trial.epoch + 1, trial.epochs or trial.epoch + 1))
            trial.scores = [scores.get(rung) for rung in rungs]
            if done:
                trial.scores.append(None if status.get("ended_by") == "diverged" else scores.get(selected_epoch))
            elif trial.epochs:  # it may have died between its last epoch and its end
                trial.epoch = min(trial.epoch, trial.epochs - 1)

    def refresh_changed(self, states: Sequence[RunStatus]) -> None:
        """Refresh the trials whose run folders may have changed."""
        for state in states:
            trial = self.trials.get(state.id)
            if trial is not None and _may_be_stale(trial, state):
                self.refresh_trial(trial)

    def refresh_and_decide(self, states: Sequence[RunStatus]) -> HalvingDecision:
        """Refresh the trials and apply the rule. If the whole sweep is cancelled, its runs keep their ranking."""
        self.refresh_changed(states)
        back = {state.id for state in states if state.cancelled} if self.folder.is_halted else set()
        trials = (replace(run, state="open") if run.out and run.id in back else run for run in self.trials.values())
        return apply_halving_rule(self.rule, trials, growing=self.growing)

    def adjust_states(self, states: Sequence[RunStatus], *, live: bool) -> list[RunStatus]:
        """Return the run states adjusted for halving. `live` is whether any job of the sweep is pending or running.

        A promoted run that the next free job will take is pending, and has no job. A run that has lost its record
        counts with its scores. Only the best one that is done is lost, because that is the sweep's result.
        """
        (rungs, due), live = self.refresh_and_decide(states), live and not self.folder.is_halted
        best = {trial.id for setting in rungs[-1].ranked[:1] for trial in setting}

        def refined(state: RunStatus) -> RunStatus:
            trial = self.trials.get(state.id)
            if trial is None or state.kind == "running":
                return state
            if trial.phase == "done":
                return state if state.kind == "done" or state.id in best else state.as_purged()
            if trial.phase != "at_rung":
                return state
            if state.id in due:
                return replace(state, kind="pending" if live else "stopped", job="")
            if path_exists(self.folder.run_dir(state.id) / RECORD_FILE):
                return replace(state, kind="paused", error="")
            return replace(state, kind="lost") if trial.unread else state.as_purged("paused")

        return list(map(refined, states))

    def claim_runs(self, states: Sequence[RunStatus], wanted: Collection[str], *, promote: bool = True) -> list[str]:
        """Return the runs that need a new job, most urgent first, and mark them as assigned.

        Args:
            states: the states of all runs.
            wanted: runs without a job that the user wants trained, even if they failed or were cancelled.
            promote: also return other promoted runs that no job has taken.
        """
        self.refresh_changed(states)
        wanted = dict.fromkeys(wanted)
        active = {state.id for state in states if state.is_active}
        for trial in self.trials.values():
            if trial.aside and trial.id not in active and trial.id not in wanted:  # nothing will train it to its rung
                trial.until = 0
        for run in self.trials.keys() & wanted:
            trial = self.trials[run]
            if trial.done:  # it has lost its record, and keeps its place at the rungs while it trains again
                trial.until = trial.epochs or trial.epoch
            if not trial.can_continue:
                trial.state = "open"
            if trial.unread:  # it trains again if it has lost its record, and else its job reads the scores
                trial.epoch, trial.scores, trial.unread = 0, [], False
            if trial.aside and not trial.scores:
                trial.until = self.rule.from_epochs
        idle = {state.id for state in states if promote and state.kind != "running"}
        free = {*wanted, *(run for run, trial in self.trials.items() if run in idle and not trial.until)}
        chosen = {run: rung for run, rung in self.decide().due.items() if run in free}
        for run, rung in chosen.items():
            self.trials[run].until = rung
        return [*chosen, *(run for run in wanted if run not in self.trials)]


def _may_be_stale(trial: Trial, state: RunStatus) -> bool:
    """Return whether a run's folder may say more than its trial knows."""
    if trial.out or trial.unread:  # it may have been retried, or have become readable
        return True
    if state.cancelled or state.error:  # it may be out by now
        return True
    return (trial.epoch, trial.done) != (state.epoch, state.kind == "done")


def resources_key(resources: Resources) -> str:
    """Return a hash of resources. A job can train any run whose resources have the same key as its own."""
    values = asdict(resources)
    for name in ("gpu_type", "side_by_side", "python", "srun"):  # keys are stored, so these count only where set
        if values[name] == getattr(Resources, name):
            del values[name]
    return _short_hash(values)


def _short_hash(values: dict[str, Any]) -> str:
    return hashlib.blake2b(json.dumps(values, sort_keys=True).encode(), digest_size=6).hexdigest()
