"""The runs whose code or data have changed: what ``submit`` and ``status`` say of them, and ``--outdated``."""

import json
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from structlearn.arguments.code_versions import HarmlessEdits, list_files, mixed_files
from structlearn.hpc.code_copy.checksums import file_checksum
from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.code_copy.run_code import RunCode
from structlearn.hpc.code_copy.snapshot import LATEST, CodeStore
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import VARIANT_FILE
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.code_section import Code
from structlearn.jobs.sweep.file.run_kind import Run, RunKind, Variant
from structlearn.jobs.sweep.planning.edits import Edits
from structlearn.jobs.sweep.state.restarts import OUTDATED_DIR
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.submitted_code import describe_copy, store_code, takes_current_code
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder
from structlearn.migrations.sweep_code_json import read_named_checksums


class CodeReview:
    """Compares the runs of a submission with the code and the data as they are now. Only :meth:`apply` writes.

    Args:
        folder: the sweep's folder.
        kind: the kind of the runs.
        names: the names of the code that the sweep's file may need, also for runs that jobs create later.
        rules: the file's section `code`.
        edits: tells which versions of a file differ.
        copy: whether to copy the code.
        retrain: whether outdated runs start over.

    Attributes:
        current: the code as it is now.
        retrain: as given.
        restarted: the ids of the runs that start over.

    Raises:
        ConfigError: the code is too large to copy.
    """

    def __init__(
        self,
        folder: SweepFolder,
        kind: RunKind[Any],
        names: Iterable[str],
        rules: Code,
        edits: Edits,
        *,
        copy: bool,
        retrain: bool,
    ) -> None:
        self._folder, self._kind, self._edits, self.retrain = folder, kind, edits, retrain
        self.current = CurrentCode(names, Path.cwd(), copy=copy, include=rules.include, exclude=rules.exclude)
        self._store = CodeStore(folder.path)
        self._outputs = self._store.outputs(Path.cwd())
        self._checksum, self._load = cache(self._present_checksum), cache(self._store.load)
        self._named_checksums = read_named_checksums(folder.metadata)
        self._changed_names: dict[tuple[str, ...], set[str]] = {}
        self._trained: dict[str, set[str]] = {}
        self._active: dict[str, set[str]] = {}
        self._outdated_variants: set[str] = set()
        self._added: set[str] = set()
        self._receivers = [LATEST]
        self._variants: set[str] = set()
        self._with_jobs: set[str] = set()
        self._retired: dict[str, Variant] = {}
        self.restarted: list[str] = []

    def find_restarted(self, states: Sequence[RunStatus]) -> set[str]:
        """Return the runs whose recorded code will make them start over, so that no winner is chosen by them."""
        edits = self._edits_by_checksum(states) if self.retrain else {}
        self._with_jobs = {state.id for state in states if _has_job(state)}
        return {state.id for state in states if edits.get(state.code_checksum) and not _has_job(state)}

    def is_outdated(self, run: str) -> bool:
        """Return whether ``--outdated`` is given, and a run has trained with other code or data."""
        return self.retrain and bool(self._changed_since_training(run))

    def retire(self, runs: Iterable[PlannedRun], variants: Collection[str]) -> set[str]:
        """Note which of the runs that leave a study will move aside as outdated, and return their ids.

        A search that starts over has not yet chosen its later trials and its winner, so their runs leave it.
        """
        self._retired = {run.id: run.variant for run in runs if run.variant and self._moves_aside(run, variants)}
        return set(self._retired)

    def review(
        self, runs: Sequence[Run | PlannedRun], states: Sequence[RunStatus], variants: Iterable[str]
    ) -> list[RunStatus]:
        """Find the runs that have other code or data, and return their states, in which those that start over are new.

        `variants` are those of the submission, also if they have no run yet. A finished run may be given by its entry.
        """
        index, edits = self._store.index(), self._edits_by_checksum(states)
        trained, active = self._trained, self._active
        for run, state in zip(runs, states, strict=True):
            changed = self._find_changed(run, state, index, edits)
            is_waiting = state.kind == "pending" and not state.starts
            # While a study or a search has jobs, even the runs that this submission adds are pending.
            is_added = is_waiting and not state.job and run.id not in index
            if is_added:
                self._added.add(run.id)
            if takes_current_code(state) or is_added or (self.retrain and is_waiting):
                self._receivers.append(run.id)
            if not changed or (self.retrain and is_waiting):
                continue
            if _has_job(state):
                active[run.id] = changed
            elif _has_trained(state) or (self.retrain and state.starts):
                trained[run.id] = changed
        self._outdated_variants = {run.variant.name for run in runs if run.variant and run.id in trained}
        if not self.retrain:
            return list(states)
        self.restarted = list(trained)
        self._variants = set(variants)
        return [RunStatus(state.id, state.label, "new") if state.id in trained else state for state in states]

    def check_new_runs(self, missing: Collection[str], neighbors: Sequence[RunStatus], *, more_follow: bool) -> None:
        """After :meth:`review`, say which runs are outdated, and refuse to let new ones join them.

        Args:
            missing: the runs that are to get a job.
            neighbors: the runs that the submission leaves as they are, although they share a mean or a search with its.
            more_follow: whether jobs will create further runs.

        Raises:
            ConfigError: some runs are outdated, and neither train again nor have only harmless edits.
        """
        edits = {} if self.retrain else self._edits_by_checksum(neighbors)
        beside = {state.id: edits[state.code_checksum] for state in neighbors if edits.get(state.code_checksum)}
        outdated = self._trained | self._active | beside
        if outdated and not self.retrain:
            if more_follow or self._added or not set(self._receivers).isdisjoint(missing):
                raise ConfigError(
                    f"{self._describe(outdated)} since the submission of {format_count(len(outdated), 'run')}, so "
                    f"new results would mix with outdated ones. Give --outdated to train these again"
                    f"{', without --only' if beside else ''}, or --harmless if the change does not affect their results"
                )
            self._receivers.remove(LATEST)  # a search that goes on must keep its code
        self._edits.report()
        self._report(self._trained, self._active, self._outdated_variants)

    def _describe(self, runs: Mapping[str, set[str]]) -> str:
        return self._edits.describe(set().union(*runs.values()))

    def _find_changed(
        self, run: Run | PlannedRun, state: RunStatus, index: Mapping[str, str], edits: Mapping[str, set[str]]
    ) -> set[str]:
        if isinstance(run, PlannedRun):
            return edits.get(state.code_checksum, set())
        if state.code_checksum in edits:
            if _has_job(state) and run.id in index:  # it has yet to load the rest
                return edits[state.code_checksum] | self._changed_since_submit(run, index[run.id])
            return edits[state.code_checksum]
        if run.id in index:
            return self._changed_since_submit(run, index[run.id])
        return self._changed_by_name(run, state)

    def apply(self) -> None:
        """Store the code for the runs that get it, and set results aside. The caller must hold the sweep's lock."""
        self._edits.save()
        store_code(self.current, self._folder, [*self._receivers, *self.restarted])
        if self.current.contents and (set(self._receivers) - {LATEST} or self.restarted):
            print_notice(f"copied {describe_copy(self.current)}")
        replaced = list(self._outdated_replaced_runs()) if self.retrain else []
        if not self.restarted and not replaced:
            return
        while path_exists(aside := self._folder.metadata / OUTDATED_DIR / time.strftime("%Y%m%d-%H%M%S")):
            time.sleep(0.2)
        aside.mkdir(parents=True)
        if replaced:
            self._folder.remove_runs(replaced)
        for run in replaced:
            self._folder.run_dir(run).rename(aside / run)
            if run in self._retired:  # it has just been marked as replaced, which would hide it among the old results
                write_atomically(aside / run / VARIANT_FILE, json.dumps(self._retired[run].to_dict()) + "\n")
        for run in self.restarted:
            run_dir = self._folder.run_dir(run)
            run_dir.rename(aside / run)
            run_dir.mkdir()
            with suppress(FileNotFoundError):
                shutil.copy(aside / run / VARIANT_FILE, run_dir)
        print_notice(f"the old results are in {aside}")

    def _outdated_replaced_runs(self) -> Iterator[str]:
        """Yield the obsolete runs whose old results would return if a search chose them again."""
        for run in self._folder.runs().values():
            if run.obsolete and self._moves_aside(run, self._variants):
                yield run.id

    def _moves_aside(self, run: PlannedRun, variants: Collection[str]) -> bool:
        is_searched = bool(run.variant and run.variant.stage and run.variant.name in variants)
        return is_searched and run.id not in self._with_jobs and self.is_outdated(run.id)

    def _report(self, trained: dict[str, set[str]], active: dict[str, set[str]], variants: set[str]) -> None:
        trained = trained | {run: self._changed_since_training(run) for run in self._retired}
        if trained:
            advice = "submit --outdated trains only these again, and keeps their results aside"
            if self._retired:
                advice = "--outdated sets these aside, and trains again those that the study still needs"
            elif self.retrain:
                advice = "--outdated starts these over"
            # A package's __init__.py loads a fixed optimizer for the baselines, too.
            choice = (
                "; add --only variant=NAME to keep the variants that do not use the change" if len(variants) > 1 else ""
            )
            print_notice(
                f"{self._describe(trained)} since the training of {format_count(len(trained), 'run')}; {advice}{choice}"
            )
        if active:
            print_notice(
                f"{self._describe(active)} since the submission of "
                f"{format_count(len(active), 'queued or running run')}; to train these on the new version, cancel "
                f"them or let them end, and then submit --outdated"
            )
        if self.retrain and not trained and not active:
            print_notice("--outdated: no run of this file is known to have trained with other code or data")

    def _edits_by_checksum(self, states: Sequence[RunStatus]) -> dict[str, set[str]]:
        codes = read_run_codes(states, self._folder.run_dir)
        return {checksum: self._changed_in(code) for checksum, code in codes.items()}

    def _present_checksum(self, root: str, file: str) -> str:
        """Return a file's checksum. The project may have been moved, or be submitted from another directory."""
        known = self.current.snapshot.checksums.get(file)
        return known or file_checksum(Path(file) if Path(file).exists() else Path(os.path.normpath(Path(root, file))))

    def _changed_files(self, root: str, files: Mapping[str, Sequence[str]]) -> set[str]:
        inputs = files.keys() - self._outputs
        return {file for file in inputs if self._edits.has_changed(file, files[file], self._checksum(root, file))}

    def _changed_in(self, code: RunCode) -> set[str]:
        """Data that were touched while the run waited are also among its files, without a checksum."""
        data = {os.path.relpath(path, code.root) for paths in code.data_paths.values() for path in paths}
        files = {file: code.files[file] for file in code.files.keys() - code.data.keys() - data}
        return self._changed_files(code.root, files) | (self._edits.changed_data(code) - self._outputs)

    def _changed_since_training(self, run: str) -> set[str]:
        code = RunCode.read(self._folder.run_dir(run))
        return set() if code is None else self._changed_in(code)

    def _changed_since_submit(self, run: Run, identifier: str) -> set[str]:
        snapshot = self._load(identifier)
        if snapshot is None or snapshot.checksums == self.current.snapshot.checksums:
            return set()
        submitted = snapshot.checksums_of(run.code_names())
        return self._changed_files(snapshot.root, {file: [checksum] for file, checksum in submitted.items()})

    def _changed_by_name(self, run: Run, state: RunStatus) -> set[str]:
        """Return the changed modules or scripts of a run that has neither a copy nor a record of its code."""
        if not (_has_trained(state) and self._named_checksums):
            return set()
        names = run.code_names()
        if names not in self._changed_names:
            self._changed_names[names] = set()
            with suppress(OSError, ValueError):  # without checksums, no change can be seen
                before, now = self._named_checksums, self._kind.source_checksums([run])
                self._changed_names[names] = {
                    name for name in now.keys() & before if self._edits.has_changed(name, [before[name]], now[name])
                }
        return self._changed_names[names]


def read_run_codes(states: Iterable[RunStatus], run_dir: Callable[[str], Path]) -> dict[str, RunCode]:
    """Return the code behind each checksum of some runs. It reads one file for each version, not for each run."""
    codes = {}
    for state in states:
        if state.code_checksum and state.code_checksum not in codes:
            code = RunCode.read(run_dir(state.id))
            if code and code.checksum == state.code_checksum:  # otherwise it has just begun another attempt
                codes[state.code_checksum] = code
    return codes


def describe_mixed_code(
    states: Sequence[RunStatus], run_dir: Callable[[str], Path], harmless: HarmlessEdits
) -> dict[str, str]:
    """Return a warning for each run that has trained with a file of which there are several versions, by its id."""
    trained = [state for state in states if _has_trained(state) and state.stage != "replaced"]
    codes = read_run_codes(trained, run_dir)
    versions = {checksum: harmless.merge(code.files | code.data) for checksum, code in codes.items()}
    mixed = mixed_files(versions.values())
    warnings = {}
    for checksum, files in versions.items():
        if within := mixed_files([files]):
            warnings[checksum] = f"warning: resumed after the code of {list_files(within)} had changed"
        elif own := mixed & files.keys():
            warnings[checksum] = f"warning: code {checksum}; other runs have a different version of {list_files(own)}"
    return {state.id: warnings[state.code_checksum] for state in trained if state.code_checksum in warnings}


def _has_job(state: RunStatus) -> bool:
    return state.kind == "running" or (state.kind == "pending" and bool(state.job))


def _has_trained(state: RunStatus) -> bool:
    return state.epoch > 0 or state.kind == "done"
