"""Keep the runs that start from another variant's model in step with that very model.

A model is known by the checksum of its tensors, which its checkpoint's manifest records. The study remembers it, and
for each run that of the model from which the run has started. So:

- A source that has lost its model trains again, but only if a run has yet to start from it.
- Such a run is *held* until then: it gets no job, and a job that has it passes over it.
- A run whose source has other weights now is *stale*, and starts over. With the same weights, it stays.
"""

import json
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final, NamedTuple

from structlearn.arguments.tuning_file import SourceModel
from structlearn.hpc import run_folder
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.loading import config_to_yaml
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import MODEL_LOST, MODEL_REPLACED, read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import is_existing_folder, path_exists
from structlearn.jobs.sweep.search.tuning.cell import Cell
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.attempts import ATTEMPTS_FILE, is_cancelled_by_name, read_attempts
from structlearn.jobs.sweep.state.restarts import OUTDATED_DIR, lacks_files

_FILES_BESIDE: Final = (run_folder.ZCA_FILE, run_folder.WIDTHS_FILE, run_folder.INHERITED_FILE)
"""What a model may need beside its checkpoint."""
_KEPT_FILES: Final = (run_folder.VARIANT_FILE, run_folder.RULE_FILE, ATTEMPTS_FILE)


class _Source(NamedTuple):
    is_done: bool
    has_model: bool = False
    code_checksum: str = ""


class SourceModels:
    """The models of a study as they are on disk. It changes the study in memory, and only :meth:`apply` writes.

    Attributes:
        restarted: the runs that start over, each with the reason.
    """

    def __init__(self, study: Study) -> None:
        self._study, self._folder = study, study.folder
        self._sources: dict[str, _Source] = {}
        self.restarted: dict[str, str] = {}

    def _look(self, source: str) -> _Source:
        """Return the state of a source, and remember its model."""
        if source not in self._sources:
            run_dir = self._folder.run_dir(source)
            status, model = read_status(run_dir), self._study.models.setdefault(source, SourceModel(source))
            is_done = status.get("state") == "done"
            has_ended = is_done or status.get("error") == run_folder.RECORD_LOST
            try:
                checksum = _read_checksum(run_dir, status.get("epoch", 0)) if has_ended else ""
            except OSError:  # a failing file system is no evidence
                checksum = model.checksum
            files = [name for name in _FILES_BESIDE if path_exists(run_dir / name)]
            if checksum and checksum != model.checksum:
                model.checksum, model.files = checksum, files
            elif not is_done and not run_folder.is_resumable(run_dir):  # it will train from the beginning
                model.checksum = ""
            has_model = is_done and bool(checksum) and set(files).issuperset(model.files)
            self._sources[source] = _Source(is_done, has_model, status.get("code_checksum", ""))
        return _Source(is_done=False) if source in self.restarted else self._sources[source]

    def has_other_code(self, cell: Cell) -> bool:
        """Return whether one of a cell's sources has trained again with other code. That gives the cell other runs."""
        sources = {source: self._look(source) for source in cell.models}
        return any(found.is_done and found.code_checksum != cell.models[run] for run, found in sources.items())

    def _is_stale(self, run: str, source: str) -> bool:
        """Return whether a run has results from another model than the one that its source has now."""
        return self._look(source).is_done and self._has_changed(run, source) and self._has_begun(run)

    def _has_changed(self, run: str, source: str) -> bool:
        model = self._study.models[source]
        return model.successors.get(run, model.checksum) != model.checksum

    def _has_begun(self, run: str) -> bool:
        run_dir = self._folder.run_dir(run)
        if run in self.restarted:
            return False
        return run in self._study.scores or run_folder.has_results(run_dir) or bool(run_folder.process_state(run_dir))

    def is_held(self, run: str, source: str) -> bool:
        """Return whether an unfinished run must not train now."""
        found = self._look(source)
        return not found.is_done or self._has_changed(run, source) or not (found.has_model or self._can_resume(run))

    def _can_resume(self, run: str) -> bool:
        checkpoints = run_folder.complete_checkpoints(self._folder.run_dir(run))
        return run not in self.restarted and not all(map(lacks_files, checkpoints))

    def restart_stale_runs(self, starts: Iterable[tuple[str, str]]) -> None:
        """Let the stale ones of these (run, source) start over. One that is training does so when it has ended."""
        for run, source in starts:
            if self._is_stale(run, source) and not run_folder.process_state(self._folder.run_dir(run)):
                self.restarted[run] = MODEL_REPLACED
                self._study.scores.pop(run, None)
                model = self._study.models[source]
                model.successors[run], model.has_trained_again = model.checksum, True

    def restart_lost_sources(self, cells: Sequence[Cell]) -> None:
        """Let the sources start over whose models are gone, and which runs of these cells have yet to start from."""
        remembered = self._study.remembered
        while lost := {source for run, source in list_starts(cells) if self._misses_model(run, source, remembered)}:
            for source in lost:  # it may need a model itself
                self.restarted[source] = MODEL_LOST
                self._study.models[source].has_trained_again = True

    def _misses_model(self, run: str, source: str, remembered: set[str]) -> bool:
        found, run_dir = self._look(source), self._folder.run_dir(run)
        if not found.is_done or found.has_model or run in remembered:
            return False
        if run in self.restarted:
            return True
        is_over = read_status(run_dir).get("state") == "done" or is_cancelled_by_name(read_attempts(run_dir))
        return not (is_over or self._can_resume(run) or run_folder.process_state(run_dir))

    def note_starts(self, cells: Sequence[Cell]) -> None:
        """Remember the model of each run that is new to it, and let the cells wait for their unfinished sources."""
        for run, source in list_starts(cells):
            self._look(source)
            model = self._study.models[source]
            if run not in model.successors or (self._has_changed(run, source) and not self._has_begun(run)):
                model.successors[run] = model.checksum
        for cell in cells:
            sources = dict.fromkeys([*cell.waits_for, *cell.sources.values()])
            cell.waits_for = [source for source in sources if not (cell.is_frozen or self._look(source).is_done)]

    def apply(self) -> None:
        """Set the results of the runs that start over aside. The caller must hold the sweep's lock."""
        aside = self._folder.metadata / OUTDATED_DIR / datetime.now().astimezone().strftime("%Y%m%d-%H%M%S.%f")
        for run_dir in filter(is_existing_folder, map(self._folder.run_dir, self.restarted)):
            aside.mkdir(parents=True, exist_ok=True)
            old = run_dir.rename(aside / run_dir.name)
            run_dir.mkdir()
            with suppress(ConfigError):  # `submit` writes it again
                if config := load_frozen_config(old):
                    write_atomically(run_dir / run_folder.CONFIG_FILE, config_to_yaml(config))
            for name in _KEPT_FILES:
                with suppress(FileNotFoundError):
                    shutil.copy(old / name, run_dir)


def list_starts(cells: Iterable[Cell]) -> Iterator[tuple[str, str]]:
    """Yield each run that starts from a model, with its source. A deleted variant follows no model."""
    for cell in cells:
        if not cell.is_frozen:
            yield from cell.sources.items()


def _read_checksum(run_dir: Path, last_epoch: int) -> str:
    """Return the checksum of a finished run's model; nothing if the checkpoint with which it has ended is not whole."""
    checkpoint = max(run_folder.complete_checkpoints(run_dir), default=None)
    if checkpoint is None or run_folder.last_saved_epoch(run_dir) < last_epoch or lacks_files(checkpoint):
        return ""
    try:
        files = json.loads((checkpoint / run_folder.MANIFEST_FILE).read_bytes())["manifest"]["files"]
        tensors = {f"{name}/{path}": each for name in files for path, each in files[name].get("tensors", {}).items()}
        # The record has times, which differ even if the weights are the same.
        return hash_identity({path: entry["crc32"] for path, entry in tensors.items() if "/record/" not in path})
    except FileNotFoundError, ValueError, LookupError, TypeError:
        return ""
