"""Revise a sweep's plan for a submitted file. Nothing is written before :meth:`Revision.save`."""

import contextlib
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Final

from structlearn.hpc.run_folder import CONFIG_FILE, RECORD_LOST
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.defaults import save_defaults_version
from structlearn.jobs.sweep.file.exchange_in_label import show_changed_exchanges
from structlearn.jobs.sweep.file.run_kind import Run, variant_name
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.planning.ladder import save_ladder
from structlearn.jobs.sweep.planning.outdated_runs import CodeReview
from structlearn.jobs.sweep.planning.proposal import Proposal
from structlearn.jobs.sweep.planning.shared_beginnings import SharedBeginnings
from structlearn.jobs.sweep.search.proposed import Draft
from structlearn.jobs.sweep.state.attempts import allow_restart
from structlearn.jobs.sweep.state.backlog import Backlog
from structlearn.jobs.sweep.state.evaluated_metrics import describe_missing_metrics
from structlearn.jobs.sweep.state.restarts import can_start, prepare_restart, stop_obsolete_runs
from structlearn.jobs.sweep.state.run_states import RunStatus, SchedulerState, read_run_states
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun
from structlearn.jobs.sweep.state.trainings import Trainings

_NUM_THREADS: Final = 16
"""Number of threads that create run folders. They mostly wait for the disk or the file server."""


class Revision:
    """The plan after a submission, from the file and the results on disk. It prints what it changes.

    Args:
        proposal: the file.
        code: the user's code as it is now.
        scheduled: the states of the sweep's jobs.
        unreachable: the jobs whose cluster did not respond.

    Attributes:
        expanded: the wanted runs that exist by now, each once. Finished ones that a search has chosen may be left out.
        states: their states, and then those of the others.
        missing: those that need a job, most urgent first.
        stopped: the obsolete runs that are cancelled.

    Raises:
        ConfigError: the folder's state is damaged, or does not fit the file; or new runs would join outdated ones.
    """

    def __init__(
        self,
        proposal: Proposal,
        code: CodeReview,
        scheduled: Mapping[str, SchedulerState],
        unreachable: Collection[str],
    ) -> None:
        file, folder = proposal.file, proposal.file.folder
        self._file, self._searches, self._code = file, proposal.searches, code
        trainings = Trainings(folder, lambda: [*file.whole.runs, *file.finals])
        found = [] if file.sample else [(run, trainings.find(run, file.source)) for run in file.runs]
        runs = [in_folder for _, in_folder in found]
        draft = self._draft = Draft(
            trainings,
            file.stored.hash,
            lambda only: read_run_states(folder, scheduled, unreachable=unreachable, only=only),
            has_jobs=bool(scheduled or unreachable),
            set_aside=code.retire,
            expanded=replace(file.whole, runs=()),
            found=found,
            other_runs=[trainings.find(run, file.source) for run in file.other_runs],
            retrains_outdated=code.retrain,
        )
        selected = {run.id for run in runs}
        earlier = [run for run in trainings.listed.values() if run.id not in selected and not run.obsolete]
        runs = show_changed_exchanges(runs, {folder.run_dir(run.id): run.label for run in earlier})
        draft.want(runs, kept_names={variant_name(run) for run in draft.other_runs if run.id in selected})
        states = list(draft.states.values())
        draft.restarting = {state.id for state in states if _is_restarted(state)}
        draft.outdated = code.find_restarted(states)
        for search in self._searches:
            search.revise(draft)
        if not draft.has_exact_rows:
            self._drop_earlier_runs()

        runs = draft.runs
        settled = [draft.listed[run] for run in sorted(draft.settled - draft.expanded.run_ids)]
        wanted: list[Run | PlannedRun] = [*runs, *settled]
        self._waiting = self._find_waiting()
        draft.states |= self._waiting
        self.states = code.review(wanted, [draft.states[run.id] for run in wanted], file.variants)
        self.expanded = replace(draft.expanded, runs=tuple(map(self._check_start, runs, self.states, strict=False)))
        self.stopped = draft.stopped
        missing, restarted = [state.id for state in self.states if state.is_idle], set(code.restarted)
        for search in self._searches:
            missing = search.claim(draft, missing, restarted)
        self.missing = [draft.listed[run] for run in missing]
        code.check_new_runs(missing, self._find_neighbors(), more_follow=bool(self.runs_to_come()))
        for sentence in [
            *trainings.describe(runs),
            *describe_missing_metrics(folder, [*self.expanded.runs, *settled], trainings.reselected),
        ]:
            print_notice(sentence)
        if lost := sum(state.error == RECORD_LOST for state in self.states):
            print_notice(
                f"the record of {format_count(lost, 'finished run')} is missing or damaged. Submitting restores it "
                f"from the last checkpoint, or else trains the run again"
            )

    def _find_neighbors(self) -> list[RunStatus]:
        """Return the states of the trained runs that ``--only`` leaves out of a setting that it selects."""
        draft, selected = self._draft, {state.id for state in self.states}
        if not self._file.is_partial:
            return []
        places = {_place_of(draft.listed[run]) for run in selected}
        others = (run for run in draft.listed.values() if run.id not in selected and not run.obsolete)
        return [draft.states[run.id] for run in others if _place_of(run) in places and run.id in draft.states]

    def _find_waiting(self) -> dict[str, RunStatus]:
        """Return the states of the runs that still wait for a shorter one with a job. They count as queued for that."""
        draft, folder = self._draft, self._file.folder
        after = {} if folder.is_halted else Backlog.read(folder).after
        beginnings = SharedBeginnings(folder, draft.listed)  # the file may no longer let them share
        after = {run: shorter for run, shorter in after.items() if shorter in beginnings.shorter_runs(run)}

        def find_job(run: str) -> str:
            state = draft.states.get(run)
            if state is None or state.cancelled or draft.listed[run].obsolete:
                return ""
            if state.kind == "new" and run in after:
                return find_job(after[run])
            return state.job if state.is_active else ""

        jobs = {state.id: find_job(state.id) for state in draft.states.values() if state.kind == "new"}
        return {run: replace(draft.states[run], kind="pending", job=job) for run, job in jobs.items() if job}

    def _drop_earlier_runs(self) -> None:
        """Outside a study, earlier runs stay in the tables, unless the file repeats them or they have competed."""
        draft, listed, replaced = self._draft, self._draft.listed, 0
        for run in draft.expanded.runs:
            for twin in filter(None, map(listed.get, draft.trainings.find_superseded(run))):
                if variant_name(run) in twin.names and not _is_replaced(twin):
                    listed[twin.id] = twin.without_rows([variant_name(run)])
                    replaced += 1
                    if listed[twin.id].obsolete:
                        draft.stopped.append(twin.id)
        if replaced:
            print_notice(
                f"this file replaces {format_count(replaced, 'run')} with another monitor in the tables; the "
                f"unfinished ones are cancelled. Their folders stay, and a file that lists them too shows them again"
            )
        present = {run.id for run in (*draft.expanded.runs, *draft.other_runs)}
        if draft.is_contest and not self._file.is_partial:
            earlier = listed.keys() - present
            self._drop_competitors([run for run in dict.fromkeys(draft.competitors) if run in earlier])
        others = [run for run in listed.values() if run.id not in present and not _is_replaced(run)]
        stranded = [run for run in others if draft.is_stranded(self._file.folder.run_dir(run.id))]
        if stranded and not draft.is_contest:
            listed.update({run.id: run.without_rows(run.names) for run in stranded})
            others = [run for run in others if run not in stranded]
            print_notice(
                f"not in this file, and without the files to train: {format_count(len(stranded), 'earlier run')}, such "
                f"as {stranded[0].label}. The sweep continues without them, and a file that lists them recreates them"
            )
        others = [run for run in others if not self._file.variants.isdisjoint(run.names)]
        if others and not draft.is_contest:
            print_notice(
                f"a sweep without tune collects the runs of all its submissions, so its tables also show "
                f"{format_count(len(others), 'earlier run')} of these variants, such as {others[0].label}; "
                f"a new run_dir has only this file's"
            )

    def _drop_competitors(self, runs: list[str]) -> None:
        """Make those runs obsolete that no longer compete. One that has begun keeps its job, up to its next rung."""
        draft = self._draft
        for run in runs:
            draft.listed[run], state = replace(draft.listed[run], obsolete=True), draft.states[run]
            if state.kind in {"new", "pending"} and not state.starts and not state.epoch:
                draft.stopped.append(run)
                draft.states[run] = replace(state, kind="new", job="")
        if runs:
            unbegun = len(set(draft.stopped).intersection(runs))
            cancelled = f"; {unbegun:,} of them had not begun, and will not" if unbegun else ""
            count = format_count(len(runs), "earlier run")
            print_notice(f"not in this file, and so no longer competing: {count}{cancelled}")

    def _check_start(self, run: Run, state: RunStatus) -> Run:
        """Return a run as it starts, with the file's metrics if it starts over. Raises ConfigError if it cannot."""
        if not isinstance(run, SweepRun) or not state.is_idle:
            return run
        if run.id in self._code.restarted:
            training = run.training._replace(recorded=run.training.metrics)
            self._draft.listed[run.id] = replace(self._draft.listed[run.id], training=training)
            run = run.in_folder(run.id, training)
            run.check(starts_over=True)
        elif path_exists(self._file.folder.run_dir(run.id) / CONFIG_FILE):
            run.check(starts_over=False)
        return run

    @property
    def remaining_states(self) -> list[RunStatus]:
        """The states of all the folder's runs that this submission does not cancel."""
        stopped = set(self.stopped)
        return [state for state in self._draft.states.values() if state.id not in stopped]

    def runs_to_come(self) -> list[PlannedRun]:
        """Return a stand-in for each run that jobs will create, to estimate what the submission costs."""
        return [run for search in self._searches for run in search.runs_to_come(self.missing)]

    def summarize(self) -> dict[str, Any]:
        """Return the number of runs, and the sections of ``submit --json`` about the file's search."""
        about: dict[str, Any] = {"runs": len(self.states)}
        for search in self._searches:
            about |= search.summarize(self._draft)
        return about

    def save(self) -> None:
        """Write the plan, and the folders of the missing runs. The caller must hold the sweep's lock.

        Whatever a crash leaves half done, submitting again completes.
        """
        folder, listed = self._file.folder, self._draft.listed
        self._file.stored.save(folder)
        # The rules come before the list, which says that the runs have them.
        self._draft.trainings.request_rules(self.expanded.run_ids)
        twins, is_exact = self._draft.trainings.find_twins(), self._draft.has_exact_rows
        folder.replace_unlisted_runs(lambda run: run not in listed and (is_exact or run in twins), self._file.variants)
        # The list comes next, because the searches' states and the code's index refer to its runs.
        self._draft.trainings.save(listed, touched=listed)
        stop_obsolete_runs(folder, self.stopped)
        backlog = Backlog.read(folder)
        # The caller gives the idle ones jobs.
        backlog.discard(state.id for state in self.states if state.id not in self._waiting)
        backlog.discard(run.id for run in listed.values() if run.obsolete)
        backlog.save()
        save_defaults_version(folder.path, self.expanded.defaults_version, self._file.source.default_keys)
        for search in self._searches:
            search.save()
        folder.note_searches()
        files = {run.file for run in listed.values() if not run.obsolete and not run.is_trial}
        save_ladder(folder, self._file.source, files - {self._file.stored.hash})
        # This moves the folders of outdated runs away, so it comes before the new ones are written.
        self._code.apply()
        built, missing = {run.id: run for run in self.expanded.runs}, {run.id for run in self.missing}
        unfinished = [state for state in self.states if state.kind != "done" and not state.purged]
        # Another halving rule may need what a trial has lost.
        unfinished += [replace(state, kind="lost") for state in self.states if state.purged and state.id in missing]
        with ThreadPoolExecutor(_NUM_THREADS) as pool:
            for _ in pool.map(lambda state: self._prepare_run_folder(built.get(state.id), state), unfinished):
                pass

    def _prepare_run_folder(self, run: Run | None, state: RunStatus) -> None:
        """Create the folder of a run without a job. A failed one gets the file's values, but waits for its retry.

        A queued one gets back what a purge has taken, or its job would fail.
        """
        run_dir = self._file.folder.run_dir(state.id)
        if state.is_idle:
            if run:
                run.freeze()
            prepare_restart(run_dir)
        elif _is_restarted(state):
            allow_restart(run_dir)
        elif run and (state.kind == "failed" or (state.kind == "pending" and not can_start(run_dir))):
            with contextlib.suppress(RunError):  # its damaged folder must not hold up the other runs
                run.freeze()


def _is_restarted(state: RunStatus) -> bool:
    """Return whether a submission lets a run train that has no job, or that was cancelled and has not stopped yet."""
    return state.is_idle or (state.kind == "running" and state.cancelled)


def _place_of(run: PlannedRun) -> str:
    """Return a text that is equal for the seeds of a setting."""
    values = {key: value for key, value in (run.values or {}).items() if key != "seed"}
    return repr((run.names, sorted(values.items())))


def _is_replaced(run: PlannedRun) -> bool:
    return run.variant is not None and run.variant.stage == "replaced"
