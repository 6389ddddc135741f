"""What ``submit`` does for a study: advance the file's cells by the results on disk, and find what is obsolete."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cache
from typing import Any

from structlearn.arguments.stored_json import to_json
from structlearn.hpc.run_folder import MODEL_LOST, MODEL_REPLACED, read_status
from structlearn.hpc.runtime.console import format_count, print_notice
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.jobs.sweep.file.run_filter import RunFilter
from structlearn.jobs.sweep.file.run_kind import Run, variant_name
from structlearn.jobs.sweep.file.variant_links import order_variants
from structlearn.jobs.sweep.file.variant_search import VariantSearch
from structlearn.jobs.sweep.search.proposed import Draft, SearchProposal, Submitted
from structlearn.jobs.sweep.search.results import Progress, ReadRun, read_progress
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.cell_planner import CellPlanner, Surroundings
from structlearn.jobs.sweep.search.tuning.file_cells import (
    find_starts,
    keep_earlier_draws,
    make_cells,
    sample_finals,
    sample_run,
    stand_in_runs,
)
from structlearn.jobs.sweep.search.tuning.links import Links
from structlearn.jobs.sweep.search.tuning.models import SourceModels, list_starts
from structlearn.jobs.sweep.search.tuning.prerequisites import add_prerequisites
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun, SweepFolder


class TuningProposal(SearchProposal):
    """The submitted cells follow from the file and the results alone.

    A stored cell has the inputs of its decision. If they are the same now, it stays, and its runs are not built. Of any
    other, a cell takes only a winner to show until it is decided.
    """

    def __init__(self, file: Submitted) -> None:
        super().__init__(file)
        file.source = keep_earlier_draws(file.source)
        self._cells: list[Cell] = []
        self._other_cells: list[Cell] = []
        self._finals: dict[str, Run] = {}
        self._study = Study(SweepFolder(file.source.folder.absolute()))
        self._models: SourceModels | None = None

    def check(self) -> None:
        """Make the file's cells."""
        self._cells = make_cells(self.file.source, self.file.whole)
        self._finals = sample_finals(self.file.source, self.file.whole, self._cells)
        self.file.finals += self._finals.values()

    def select(self, conditions: RunFilter) -> None:
        """Select each cell with all its trials, and with what it builds on."""
        file, cells = self.file, self._cells
        all_seeds = file.source.file.sweep.seed_values
        seeds, keys = list(filter(conditions.accepts_seed, all_seeds)), set()
        for cell in cells:
            chosen = [*cell.space, *file.source.searches[cell.variant].inherited]
            if seeds and conditions.accepts(self._finals[cell.key], ignored=["seed", *chosen]):
                if tuned := [key for key in conditions.keys if key in chosen]:
                    raise ConfigError(f"--only: tuning chooses {tuned[0]} for {cell.variant}; select by another key")
                if seeds != all_seeds:
                    cell.only_seeds, cell.seeds = seeds, min(cell.seeds, len(seeds))
                keys.add(cell.key)
        keys, sources = add_prerequisites(file, cells, keys) if cells else (keys, set())
        self._cells = [cell for cell in cells if cell.key in keys]
        self._other_cells = [cell for cell in cells if cell.key not in keys]
        rows = (set(map(_row, file.runs)) - _rows_of(cells)) | _rows_of(self._cells)
        file.select(lambda run: _row(run) in rows or variant_name(run) in sources)
        file.variants |= {cell.variant for cell in self._cells}

    def samples(self) -> list[Run]:
        """Return a trial and a final run for each cell."""
        trials = [sample_run(cell, self.file.whole) for cell in self._cells]
        return [*trials, *(self._finals[cell.key] for cell in self._cells)]

    def prepare(self) -> None:
        """Give each climb its start."""
        for assumption in find_starts(self.file.source, self.file.whole, self._cells, self.file.site.find_defaults):
            print_notice(assumption)

    def revise(self, draft: Draft) -> None:
        """Choose the winners that are known, and drop the rows that the file no longer needs."""
        file, sweep = self.file, self.file.source.file.sweep
        has_stages = any(state.stage in {"tuning", "final"} for state in draft.states.values())
        if not (self._cells or has_stages or path_exists(file.folder.tuning_file)):  # its cells may have no runs yet
            return
        found = {_row(run): in_folder for run, in_folder in draft.found}
        named = set(map(_row, [*draft.expanded.runs, *draft.other_runs]))
        for cell in self._cells:
            for trial in cell.trials:
                trial.runs = [found[run, cell.variant].id for run in trial.runs]
        folder = self._study.folder
        earlier = Study.read(folder) or Study.begin(folder)
        study = self._study = replace(earlier, cells=list(self._cells), files=[file.stored], created={})
        models = self._models = SourceModels(study)
        going_on, deleted = self._sort_earlier_cells(earlier, renamed=draft.want([], sweep.variants))
        in_file = {cell.key: cell.definition for cell in self._other_cells}
        for cell in going_on:
            _keep_cell(cell, earlier, study)
            if cell.definition and cell.key in in_file:
                study.cells[-1].has_unsubmitted_edit = cell.definition != in_file[cell.key]
        derived = self._advance_cells(draft, earlier, self._make_reader(draft, models))
        study.announce_changes()
        renamed = draft.want(derived, {*sweep.variants, *(cell.variant for cell in going_on)})

        plain = self._find_plain_rows(draft, earlier, named)
        study.untuned = sorted({run for run, _ in plain})
        wanted = plain | study.rows | set(map(_row, draft.other_runs))
        definitions = {cell.definition for cell in self._cells}
        for cell in deleted:
            if not (cell.variant in renamed if cell.runs else cell.definition in definitions):
                kept = _keep_deleted_cell(cell, earlier, study, is_partial=file.is_partial)
                wanted.update((run, cell.variant) for run in kept)
        if study.cells and (sweep.halving or path_exists(folder.halving_file) or sweep.sampler != "random"):
            raise ConfigError(
                f"run_dir: {file.source.folder} cannot hold both tune and halving or tpe; choose another folder"
            )
        self._drop_rows(draft, wanted)
        self._account_for_losses(draft, models)

    def _sort_earlier_cells(self, earlier: Study, renamed: Collection[str]) -> tuple[list[Cell], list[Cell]]:
        """Return the earlier cells that stay as they are, and those of deleted variants. The file replaces the others.

        A cell stays if ``--only`` leaves it out, or if it belongs to another study that shares the folder: to another
        file, with other variants.
        """
        file, unselected = self.file, {cell.key for cell in self._other_cells}
        all_variants = file.source.file.sweep.variants
        own_files = {"", file.path, *(cell.sweep_file for cell in earlier.cells if cell.variant in all_variants)}
        going_on, deleted = [], []
        for cell in earlier.cells:
            if cell.variant in renamed or (cell.variant in file.variants and cell.key not in unselected):
                continue
            if cell.variant in all_variants or cell.sweep_file not in own_files:
                going_on.append(cell)
            else:
                deleted.append(cell)
        return going_on, deleted

    def _make_reader(self, draft: Draft, models: SourceModels) -> ReadRun:
        """Return a reader for which a run that is about to train is open. It forgets what starts over."""
        study = self._study
        # `--only` leaves the other variants as they are. The trials of a renamed climb still have its old name.
        left_out = self.file.source.file.sweep.variants.keys() - self.file.variants
        old_code = {draft.states[run].code_checksum for run in draft.outdated}
        sources = {run: source for source, model in study.models.items() for run in model.successors}

        @cache
        def read(run: str) -> Progress:
            progress = read_progress(study.folder.run_dir(run), draft.trainings.rules.get(run))
            if run in sources:
                models.restart_stale_runs([(run, sources[run])])
            if run in models.restarted:
                return progress._replace(state="open")
            if run not in draft.listed or left_out.issuperset(draft.listed[run].names):
                return progress
            known = study.scores.get(run)
            # A refusal may have come before the run has noted its code.
            if run in draft.outdated or (known and old_code and (known.code_checksum in old_code or known.error)):
                study.scores.pop(run, None)
            return progress._replace(state="open") if run in draft.restarting or run in draft.outdated else progress

        return read

    def _advance_cells(self, draft: Draft, earlier: Study, read: ReadRun) -> list[Run]:
        """Give the submitted cells their results and what follows from them, and return the runs that follow."""
        file, source, study, derived = self.file, self.file.source, self._study, list[Run]()
        before = {cell.key: cell for cell in earlier.cells}
        staying = {} if draft.retrains_outdated else before
        around = Surroundings(draft.listed, draft.trainings.find, read, file.site.place, staying)
        planner = CellPlanner(study, source, around)
        order = order_variants(
            {name: source.searches.get(name, VariantSearch()) for name in source.file.sweep.variants}
        )
        same_files = {index for index, stored in enumerate(earlier.files) if stored.hash == draft.file}
        all_finals = _finals_by_winner(earlier.cells)
        for cell in sorted(self._cells, key=lambda cell: order.index(cell.variant)):
            stored, cell.sweep_file = before.get(cell.key), file.path
            if stored and not draft.retrains_outdated:
                cell.models = stored.models
                planner.link(cell)
                if self._take_over(cell, stored, draft, read, has_same_file=stored.file in same_files):
                    continue
            shown: list[Run] = []
            # A shared trial may have won for another variant, so the cell's own winner comes first.
            own = _finals_by_winner([stored] if stored else [])
            earlier_finals = all_finals if own.keys().isdisjoint(cell.trial_runs) else own
            for index, trial in enumerate(cell.trials):
                cell.read_trial(trial, read, study.scores)
                if finals := earlier_finals.get(trial.runs[0]):
                    shown = planner.show_winner(cell, index, finals, Links())
            derived += planner.advance(cell) if cell.is_due else shown
            if file.is_partial and (stored is None or stored.final != cell.final):
                for other in study.dependents(cell):  # `retry`, or the job that decides this cell, lets them follow
                    other.decided = False
        return derived

    def _take_over(self, cell: Cell, stored: Cell, draft: Draft, read: ReadRun, *, has_same_file: bool) -> bool:
        """Give a cell what is stored and return True, if the same inputs have led to that, and it needs no new run."""
        entries = [draft.listed[run] for run in stored.runs if run in draft.listed and not draft.listed[run].obsolete]
        if cell.inputs != stored.inputs or len(entries) < len(stored.runs):
            return False
        kept, scores = cell.with_results(stored), self._study.scores
        for trial in kept.trials:
            kept.read_trial(trial, read, scores)
        # No run can be built from a source that trains again. Until that has ended, the cell keeps those that it has.
        if not kept.waits_for:
            unscored = [entry for entry in entries if not kept.recall(entry.id, scores)]
            unscored += [entry for entry in entries if entry.id in scores and scores[entry.id].error]  # for its retry
            is_finished = kept.is_complete and all(read(entry.id).state == "done" for entry in unscored)
            if not (has_same_file and is_finished and all(_follows_file(each, draft, read) for each in entries)):
                return False
        vars(cell).update(vars(kept))
        draft.settled.update(cell.runs)
        return True

    def _account_for_losses(self, draft: Draft, models: SourceModels) -> None:
        """Give the runs that have lost files or a model their states, and say which train again."""
        study = self._study
        models.restart_stale_runs(list_starts(self._cells))
        models.restart_lost_sources(self._cells)
        models.note_starts(self._cells)
        wanted = {*study.untuned, *(run for run, _ in study.rows)}
        for reason in (MODEL_LOST, MODEL_REPLACED):
            runs = [run for run in models.restarted if models.restarted[run] == reason and run in wanted]
            for run in runs:
                draft.states[run] = replace(draft.states[run], kind="lost", error=reason, epoch=0, code_checksum="")
            if runs:
                draft.settled.update(runs)
                label = draft.listed[runs[0]].label
                print_notice(f"starting over: {format_count(len(runs), 'run')}, such as {label}: {reason}")
        # The files of an obsolete run may be gone, and with them the checksums of its code.
        for run in study.scores.keys() - (wanted if draft.retrains_outdated else draft.listed.keys()):
            del study.scores[run]
        draft.states |= study.find_purged(draft.states)
        read_before = {run for cell in self._cells for run in cell.trial_runs} & study.scores.keys()
        if unknown := [run for run in read_before - study.remembered if draft.states[run].is_idle]:
            print_notice(
                f"training again: {format_count(len(unknown), 'trial run')} without a record. The study remembers "
                f"only the scores under the earlier answer and monitor"
            )

    def _find_plain_rows(self, draft: Draft, earlier: Study, named: set[tuple[str, str]]) -> set[tuple[str, str]]:
        """Return the rows that a file has `named` itself. An earlier file's stay, unless this one has their variant."""
        searched = earlier.rows
        plain = set()
        for run in draft.listed.values():
            for row in run.rows:
                if run.obsolete or (row.variant and row.variant.stage == "tuning"):
                    continue
                is_earlier = (run.id, row.name) not in searched and row.name not in self.file.variants
                if (run.id, row.name) in named or (
                    is_earlier and not draft.is_stranded(earlier.folder.run_dir(run.id))
                ):
                    plain.add((run.id, row.name))
        return plain

    def _drop_rows(self, draft: Draft, wanted: Collection[tuple[str, str]]) -> None:
        """Drop all other rows, and cancel the runs that become obsolete."""
        spared = {run.id for run in draft.other_runs} | {run for run, _ in wanted}
        obsolete = []
        for run in list(draft.listed.values()):
            names = [name for name in run.names if (run.id, name) not in wanted]
            if run.obsolete or not names or (names == run.names and run.id in spared):
                continue
            draft.listed[run.id] = run.without_rows(names)
            if names == run.names:
                obsolete.append(run)
        draft.stopped += [run.id for run in obsolete]
        draft.has_exact_rows = True
        outdated = draft.set_aside(obsolete, self.file.variants)
        obsolete = [run for run in obsolete if run.id not in outdated]
        if dropped := [run for run in obsolete if run.is_trial]:
            variants = ", ".join(dict.fromkeys(name for run in dropped for name in run.names))
            print_notice(
                f"not in this file, and so no longer competing: {format_count(len(dropped), 'earlier trial run')} "
                f"of {variants}; the unfinished ones are cancelled"
            )
        if replaced := [run for run in obsolete if not run.is_trial]:
            print_notice(
                f"this file replaces {format_count(len(replaced), 'final run')} in the tables, such as "
                f"{replaced[0].label}; the unfinished ones are cancelled. Their folders stay, and a file that lists "
                f"them too shows them again"
            )

    def claim(self, draft: Draft, idle: Sequence[str], restarted: Collection[str]) -> list[str]:
        """Forget the scores of the runs that start over, and keep back the runs that must wait for their model."""
        for run in restarted:
            self._study.scores.pop(run, None)
        models, sources = self._models, dict(list_starts(self._cells))
        return [run for run in idle if not (models and run in sources and models.is_held(run, sources[run]))]

    def runs_to_come(self, missing: Sequence[PlannedRun]) -> list[PlannedRun]:
        """Return the trials up to each climb's limit, and the runs of the winners."""
        trials, finals = stand_in_runs(self.file.source, self.file.whole, self._cells)
        return list(map(PlannedRun.of, [*trials, *finals]))

    def summarize(self, draft: Draft) -> dict[str, Any]:
        """Return the number of `runs` with those that will follow, and the `stages`."""
        cells = self._cells
        if not cells:
            return {}
        to_come = sum(cell.runs_to_come for cell in cells)
        runs, trials = (
            len(draft.expanded.run_ids | draft.settled) + to_come,
            len({run for cell in cells for run in cell.trial_runs}),
        )
        stages = {
            "cells": sum(bool(cell.space) for cell in cells),
            "tuning": trials,
            "final": runs - trials,
            "final_to_come": to_come,
        }
        if any(cell.trial_limit for cell in cells):
            stages["trial_limit"] = max(cell.trial_limit for cell in cells)
            stages["tuning_to_come"] = len(stand_in_runs(self.file.source, self.file.whole, cells)[0])
        return {"runs": runs, "stages": stages}

    def save(self) -> None:
        """Set aside the runs that start over for a model, and write ``tuning.json``."""
        if self._models:
            self._models.apply()
            self._study.save()


def _row(run: Run) -> tuple[str, str]:
    return run.id, variant_name(run)


def _rows_of(cells: Sequence[Cell]) -> set[tuple[str, str]]:
    return {(run, cell.variant) for cell in cells for run in cell.runs}


def _follows_file(entry: PlannedRun, draft: Draft, read: ReadRun) -> bool:
    """Return whether a run is listed for this file, and has its rule. A killed submission may have left another."""
    if entry.file != draft.file or entry.training is None:
        return False
    progress, rule = read(entry.id), to_json(entry.training.rule)
    return progress.rule is None and bool(progress.status.get("rule", rule) == rule)


def _finals_by_winner(cells: Sequence[Cell]) -> dict[str, list[str]]:
    return {cell.trials[cell.winner].runs[0]: cell.final for cell in cells if cell.winner is not None}


def _keep_cell(cell: Cell, earlier: Study, study: Study) -> None:
    file = earlier.files[cell.file]
    if file not in study.files:
        study.files.append(file)
    study.cells.append(replace(cell, file=study.files.index(file)))


def _keep_deleted_cell(cell: Cell, earlier: Study, study: Study, *, is_partial: bool) -> list[str]:
    """Keep the cell of a deleted variant if its row is complete, and return the runs that stay wanted."""
    if is_partial:
        _keep_cell(cell, earlier, study)
        return cell.runs
    states = [read_status(earlier.folder.run_dir(run)).get("state") for run in cell.final]
    if not cell.decided or set(states) != {"done"}:
        return []
    _keep_cell(cell, earlier, study)
    study.cells[-1].is_frozen = True
    return [*cell.final, *(run for trial in cell.trials if trial.is_finished for run in trial.runs)]
