"""Revise a sweep's plan for a submitted file. Only :meth:`Revision.save` changes the plan on disk."""

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

from structlearn.hpc.run_folder import RECORD_LOST
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.sweep.file.defaults import save_defaults_version
from structlearn.jobs.sweep.file.expansion import ExpandedSweep
from structlearn.jobs.sweep.file.run_kind import Run
from structlearn.jobs.sweep.planning.monitor_change import MonitorChanges, read_monitors
from structlearn.jobs.sweep.planning.outdated_runs import CodeReview
from structlearn.jobs.sweep.planning.proposal import Proposal
from structlearn.jobs.sweep.search.halving.state import HalvingState, plan_halving
from structlearn.jobs.sweep.search.tpe.planning import plan_search
from structlearn.jobs.sweep.search.tpe.state import SearchState, end_search
from structlearn.jobs.sweep.search.tuning.file_cells import stand_in_runs
from structlearn.jobs.sweep.search.tuning.planning import StudyRevision, plan_study
from structlearn.jobs.sweep.state.attempts import allow_restart
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.restarts import prepare_restart, stop_obsolete_runs
from structlearn.jobs.sweep.state.run_states import RunStatus, SchedulerState, read_run_states
from structlearn.jobs.sweep.state.selection_rule import RuleChanges, request_rule
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun

_NUM_THREADS: Final = 16
"""Number of threads that create run folders. They mostly wait for the disk or the file server."""


class Revision:
    """The plan after a submission, from the file and the results on disk. It prints what it drops.

    Args:
        proposal: the file.
        code: the user's code as it is now.
        scheduled: the states of the sweep's jobs.
        unreachable: the jobs whose cluster did not respond.
        dry_run: whether to leave the results as they are, if the file selects them by another rule.

    Attributes:
        expanded: the wanted runs that exist by now, with TPE's settings and the seeds of known winners.
        states: their states.
        missing: those that need a job, most urgent first.
        stopped: the obsolete runs that are cancelled.

    Raises:
        ConfigError: the folder's state is damaged, or does not fit the file.
    """

    def __init__(
        self,
        proposal: Proposal,
        code: CodeReview,
        scheduled: Mapping[str, SchedulerState],
        unreachable: Collection[str],
        *,
        dry_run: bool,
    ) -> None:
        self._proposal, self._folder, self._code = proposal, proposal.folder, code
        self._scheduled, self._unreachable = scheduled, unreachable
        self._dry_run, self._reselected = dry_run, set[str]()
        self._study: StudyRevision | None = None
        self._obsolete: list[str] = []
        self.stopped: list[str] = []
        self._states: dict[str, RunStatus] = {}
        self._restarting: set[str] = set()
        self._replaced: set[str] = set()
        monitors = read_monitors(self._folder, may_scan=True)
        self._monitors = MonitorChanges(
            self._folder, proposal.source, monitors, is_outdated=code.is_outdated, dry_run=dry_run
        )
        competing = self._earlier_competitors()
        self.expanded = replace(proposal.whole, runs=tuple(proposal.part.runs))
        if proposal.tpe:
            self.expanded = self._draw_first_settings(proposal.tpe)
        # The file's rule selects each result before a search reads it.
        self._rule_changes = RuleChanges()
        for run in self.expanded.runs:
            self._follow_rule(run)
        is_study = bool(proposal.part.cells) or self._folder.tuning_file.exists()
        self._kept_names = list(proposal.source.file.sweep.variants) if is_study else []
        listed = self._folder.runs_with(self.expanded.runs, self._kept_names)
        self._states = self._read_states(listed.values())
        if proposal.part.cells or any(state.stage in {"tuning", "final"} for state in self._states.values()):
            self._revise_study()
        else:
            self._replace_twins(listed)
            if proposal.tpe or self.expanded.halving:
                self._drop_competitors([run for run in competing if run in listed and not proposal.part.is_partial])
            else:
                self._describe_earlier_runs(run for run in listed.values() if not self._is_replaced(run.id))
        for sentence in [*self._monitors.describe(), *self._rule_changes.describe()]:
            print_notice(sentence)
        self.states = code.review(
            self.expanded.runs, [self._states[run.id] for run in self.expanded.runs], proposal.part.variants
        )
        self._halving, missing = self._revise_halving()
        listed |= {run.id: PlannedRun.of(run) for run in self.expanded.runs}
        self.missing = [listed[run] for run in missing]
        if lost := sum(state.error == RECORD_LOST for state in self.states):
            print_notice(
                f"the record of {format_count(lost, 'finished run')} is missing or damaged. Submitting restores it "
                f"from the last checkpoint, or else trains the run again"
            )

    def _follow_rule(self, run: Run) -> None:
        if self._monitors.follow(run):  # what has been read of it is out of date
            self._states.pop(run.id, None)
            self._restarting.discard(run.id)
        self._rule_changes.note(run, self._folder.run_dir(run.id))
        if not self._dry_run and request_rule(run, self._folder.run_dir(run.id)):
            self._reselected.add(run.id)

    def _read_states(self, runs: Iterable[PlannedRun]) -> dict[str, RunStatus]:
        halving = HalvingState.read(self._folder)
        states = read_run_states(self._folder, self._scheduled, unreachable=self._unreachable, only=runs)
        if halving:
            states = halving.adjust_states(states, live=bool(self._scheduled or self._unreachable))
        pretended = self._monitors.copied if self._dry_run else ()
        return {state.id: replace(state, kind="done") if state.id in pretended else state for state in states}

    def _replace_twins(self, listed: Mapping[str, PlannedRun]) -> None:
        wanted = {*self.expanded.run_ids, *self._proposal.whole.run_ids}
        self._replaced = self._monitors.find_replaced(self.expanded.runs, listed, wanted)
        if self._replaced:
            print_notice(
                f"this file replaces {format_count(len(self._replaced), 'run')} with another monitor in the tables. "
                f"Their folders stay, and a file that lists them too shows them again"
            )

    def _is_replaced(self, run: str) -> bool:
        return run in self._replaced or self._states[run].stage == "replaced"

    def _draw_first_settings(self, tpe: SearchState) -> ExpandedSweep:
        expanded, dropped = plan_search(tpe, self._monitors.follow)
        if dropped:
            print_notice(f"the search ignores what does not fit this file: {format_count(dropped, 'earlier setting')}")
        return expanded

    def _revise_study(self) -> None:
        """Choose the winners that are known, and find the runs that a study's file no longer needs."""
        states = list(self._states.values())
        restarting = {state.id for state in states if _is_restarted(state)} | self._code.find_restarted(states)
        # `--only` leaves the other variants as they are. The trials of a renamed climb still have its old name.
        left_out = self._proposal.source.file.sweep.variants.keys() - self._proposal.part.variants
        self._restarting = {run for run in restarting if self._states[run].variant not in left_out}
        self._study = plan_study(self._proposal.part, self._restarting, self._proposal.site.place, self._follow_rule)
        outdated = self._code.retire([*self._study.dropped, *self._study.replaced], self._proposal.part.variants)
        for sentence in self._study.describe(outdated):
            print_notice(sentence)
        self._obsolete, self.stopped = [run.id for run in self._study.dropped], self._study.stopped
        self.expanded = replace(self.expanded, runs=(*self.expanded.runs, *self._study.derived))
        self._states |= self._read_states(
            PlannedRun.of(run) for run in self._study.derived if run.id not in self._states
        )

    def _earlier_competitors(self) -> list[str]:
        """Return the runs that compete under halving or TPE before this submission."""
        halving, tpe = HalvingState.read(self._folder), SearchState.read(self._folder)
        runs = [run for run, trial in halving.trials.items() if not trial.aside] if halving else []
        runs += [run for setting in tpe.settings for run in setting.runs] if tpe else []
        return list(dict.fromkeys(runs))

    def _drop_competitors(self, earlier: Sequence[str]) -> None:
        """Make those runs obsolete that no longer compete. One that has begun keeps its job, up to its next rung."""
        present = self.expanded.run_ids
        self._obsolete = [run for run in earlier if run not in present]
        for state in map(self._states.__getitem__, self._obsolete):
            if state.kind in {"new", "pending"} and not state.starts and not state.epoch:
                self.stopped.append(state.id)
                self._states[state.id] = replace(state, kind="new", job="")
        if self._obsolete:
            cancelled = f"; {len(self.stopped):,} of them had not begun, and will not" if self.stopped else ""
            count = format_count(len(self._obsolete), "earlier run")
            print_notice(f"not in this file, and so no longer competing: {count}{cancelled}")

    def _describe_earlier_runs(self, listed: Iterable[PlannedRun]) -> None:
        """Say if the rows of the file's variants will also show runs that the file does not list."""
        variants, present = self._proposal.part.variants, self._proposal.whole.run_ids
        others = [run for run in listed if run.id not in present and run.variant and run.variant.name in variants]
        if others:
            print_notice(
                f"a sweep without tune collects the runs of all its submissions, so its tables also show "
                f"{format_count(len(others), 'earlier run')} of these variants, such as {others[0].label}; "
                f"a new run_dir has only this file's"
            )

    def _revise_halving(self) -> tuple[HalvingState | None, list[str]]:
        """Return the state of halving, if the folder keeps one, and the runs that need a job."""
        expanded, tpe, restarted = self.expanded, self._proposal.tpe, set(self._code.restarted)
        is_partial, stale = self._proposal.part.is_partial, restarted | self._reselected
        if tpe:
            tpe.results = {run: result for run, result in tpe.results.items() if run not in stale}
            for run in self._reselected - restarted:
                tpe.results[run] = tpe.objective.read_result(self._folder.run_dir(run))
        return plan_halving(
            self._folder,
            expanded.halving,
            expanded.runs,
            [state for state in self._states.values() if state.id not in restarted],
            [state.id for state in self.states if state.is_idle],
            expanded.kind.loss_columns(self._proposal.whole.runs if is_partial else expanded.runs)
            if expanded.halving
            else None,
            growing=bool(tpe and tpe.remaining),
            restarted=stale,
            is_partial=is_partial,
        )

    @property
    def remaining_states(self) -> list[RunStatus]:
        """The states of all the folder's runs that this submission does not cancel."""
        stopped = set(self.stopped)
        return [state for state in self._states.values() if state.id not in stopped]

    def runs_to_come(self) -> list[PlannedRun]:
        """Return a stand-in for each run that jobs will create, to estimate what the submission costs."""
        tpe = self._proposal.tpe
        if tpe:
            return self.missing[:1] * tpe.remaining * tpe.runs_per_setting
        trials, finals = self._stand_ins()
        return list(map(PlannedRun.of, [*trials, *finals]))

    def _stand_ins(self) -> tuple[list[Run], list[Run]]:
        return stand_in_runs(self._proposal.source, self._proposal.whole, self._proposal.part.cells)

    def summarize(self) -> dict[str, Any]:
        """Return the number of runs, and the sections of ``submit --json`` about the file's search."""
        cells, tpe, rule = self._proposal.part.cells, self._proposal.tpe, self.expanded.halving
        to_come = sum(cell.runs_to_come for cell in cells)
        runs = len(self.expanded.runs) + to_come
        about: dict[str, Any] = {"runs": runs}
        if cells:
            trials = len({run for cell in cells for run in cell.trial_runs})
            about["stages"] = {
                "cells": sum(bool(cell.space) for cell in cells),
                "tuning": trials,
                "final": runs - trials,
                "final_to_come": to_come,
            }
            if any(cell.trial_limit for cell in cells):
                about["stages"]["trial_limit"] = max(cell.trial_limit for cell in cells)
                about["stages"]["tuning_to_come"] = len(self._stand_ins()[0])
        if rule:
            epochs = max(run.epochs for run in self.expanded.runs)
            about |= {"rungs": rule.rungs(epochs or rule.from_epochs * rule.factor**3), "epochs": epochs or None}
        if tpe:
            about["search"] = tpe.describe()
        return about

    def save(self) -> None:
        """Write the plan, and the folders of the missing runs. The caller must hold the sweep's lock.

        Whatever a crash leaves half done, submitting again completes.
        """
        folder = self._folder
        # The list comes first, because the searches' states and the code's index refer to its runs.
        replaced = [run.id for run in self._study.replaced] if self._study else sorted(self._replaced)
        self._monitors.save(self._proposal.whole.runs)
        source = self._proposal.source
        file = StoredFile.of(source, self._proposal.site.place(source.file.resources)).save(folder)
        folder.add_runs(
            self.expanded.runs, obsolete=self._obsolete, replaced=replaced, kept_names=self._kept_names, file=file
        )
        stop_obsolete_runs(folder, self.stopped)
        backlog = Backlog.read(folder)
        backlog.discard([*self.expanded.run_ids, *self._obsolete, *replaced])  # the caller gives the idle ones jobs
        backlog.save()
        save_defaults_version(folder.path, self.expanded.defaults_version)
        self._save_searches()
        # This moves the folders of outdated runs away, so it comes before the new ones are written.
        self._code.apply()
        with ThreadPoolExecutor(_NUM_THREADS) as pool:
            for _ in pool.map(self._prepare_run_folder, self.expanded.runs, self.states):
                pass

    def _save_searches(self) -> None:
        folder = self._folder
        if self._study:
            self._study.study.save()
        if self._proposal.tpe:
            self._proposal.tpe.save()
        elif folder.search_file.exists():
            end_search(folder)
            print_notice("this file has no sweep.sampler: tpe, so the folder's search draws no more settings")
        if self._halving:
            self._halving.save()
        else:
            folder.halving_file.unlink(missing_ok=True)
        # A file without halving does not restart the promotions of a cancelled sweep.
        if self.expanded.halving or not self._halving:
            folder.halted_file.unlink(missing_ok=True)

    def _prepare_run_folder(self, run: Run, state: RunStatus) -> None:
        """Create the folder of a run without a job. A failed one gets the file's values, but waits for its retry."""
        run_dir = self._folder.run_dir(run.id)
        if state.is_idle:
            run.freeze()
            prepare_restart(run_dir)
        elif _is_restarted(state):
            allow_restart(run_dir)
        elif state.kind == "failed":
            with contextlib.suppress(RunError):  # its damaged folder must not hold up the other runs
                run.freeze()


def _is_restarted(state: RunStatus) -> bool:
    """Return whether a submission lets a run train that has no job, or that was cancelled and has not stopped yet."""
    return state.is_idle or (state.kind == "running" and state.cancelled)
