"""Start a new run from the beginning that it shares with a shorter one (``config/shared_beginning.py``)."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from structlearn.hpc.code_copy.checksums import code_checksum, file_checksum
from structlearn.hpc.code_copy.overlay.files import unobserved
from structlearn.hpc.code_copy.run_code import RunCode, submitted_snapshot
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.config.identity import hash_identity, run_identity
from structlearn.hpc.config.input_paths import load_input_checksums
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.config.shared_beginning import (
    OTHER_EVALUATIONS,
    find_length_dependence,
    gives_same_result,
    has_own_evaluations,
    identity_without_length,
    last_shared_step,
    list_beginnings,
    requested_shorter_runs,
)
from structlearn.hpc.engine import Engine
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.recovery.code_change import has_other_model_code
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.runtime.path_checks import is_existing_file
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.training_state import LAZY_PARTS
from structlearn.methods.optimizer_method import find_optimizer_method


def find_beginning_key(components: Components) -> str:
    """Return a hash of all that decides the run's first steps; nothing if it is not to share them. Collective."""
    config, key = components.given_config, ""
    run_dir = Path(config.run_dir)
    is_shared = requested_shorter_runs(run_dir) is not None and not any(find_length_dependence(config))
    if isinstance(config.optimizer, CustomOptimizer) and find_optimizer_method(components.training.methods):
        is_shared = False  # it is told the length
    if is_shared and components.comm.rank == 0:
        facts = {
            "identity": identity_without_length(config, run_identity(config)),
            "ranks": components.comm.size,
            "samples": components.fingerprint,
            "inputs": load_input_checksums(run_dir),
            "sources": components.sources,
        }
        key = hash_identity(facts)
    return str(components.comm.all_gather(key, "hear whether the run shares its beginning")[0])


def resume_shorter_run(engine: Engine, notify: Callable[[str], None]) -> bool:
    """Restore the longest beginning that a new run shares with a shorter one. Return whether it has. Collective."""
    components, comm = engine.components, engine.components.comm
    if not engine.state.beginning_key:
        return False
    own_view = _list_usable_checkpoints(engine) if comm.rank == 0 else []
    for folder in map(Path, comm.all_gather(own_view, "hear which shorter runs there are")[0]):
        loaded = components.checkpoints.load_from_other_run(folder, LAZY_PARTS)
        is_usable = loaded is not None and _can_continue(components, loaded)
        if all(comm.all_gather(is_usable, "check the checkpoint of a shorter run")):
            assert loaded is not None
            _restore_beginning(engine, loaded, folder.parent.parent.name)
            notify(f"the first {loaded.step:,} steps are those of the shorter run {folder.parent.parent.name}")
            return True
    if requested_shorter_runs(Path(components.config.run_dir)):
        notify("no shorter run has an intact checkpoint of the same beginning, so this run trains all its steps")
    return False


def _can_continue(components: Components, loaded: LoadedCheckpoint) -> bool:
    if loaded.shared["corrections"] or has_other_model_code(components, loaded.shared):
        return False
    return gives_same_result(components.config, components.length, loaded.step, _read_epochs(loaded))


def _read_epochs(loaded: LoadedCheckpoint) -> dict[str, list[float]]:
    return {name: column.tolist() for name, column in loaded.shared["record"]["epochs"].items()}


def _list_usable_checkpoints(engine: Engine) -> list[str]:
    """Return the folders of the checkpoints that the run could have written itself, the latest step first."""
    state, config = engine.state, engine.components.config
    run_dir = Path(config.run_dir)
    last_step = min(last_shared_step(config, state.length.steps), state.length.steps - 1)
    found = []
    for shorter in requested_shorter_runs(run_dir) or []:
        fitting = [each for each in list_beginnings(shorter) if each.key == state.beginning_key]
        if fitting and _has_same_code(run_dir, shorter):
            found += [each for each in fitting if each.step <= last_step]
    return [str(each.folder) for each in sorted(found, reverse=True)]


def _has_same_code(run_dir: Path, shorter: Path) -> bool:
    """Return whether each of the user's files that has trained the shorter run is as this run will read it."""
    store, identifier = CodeStore(run_dir.absolute().parent), submitted_snapshot(run_dir)
    with unobserved:
        code, snapshot = RunCode.read(shorter), store.load(identifier) if identifier else None
        if code is None:
            return False
        root, copies = (Path(snapshot.root), snapshot.copies) if snapshot else (Path.cwd(), {})
        for file, versions in code.files.items():
            if file in copies and is_existing_file(store.path / copies[file]):
                checksum = code_checksum(file, (store.path / copies[file]).read_bytes())
            else:
                checksum = file_checksum(root / file)
            if versions != [checksum]:
                return False
    return True


def _restore_beginning(engine: Engine, loaded: LoadedCheckpoint, shorter: str) -> None:
    """Restore a shorter run's checkpoint as if this run had written it, and record what that has cost."""
    state, progress = engine.state, loaded.shared["place"]
    are_own = has_own_evaluations(engine.components.config, state.length, loaded.step, _read_epochs(loaded))
    state.length.realign(progress["epoch"], progress["step"])
    of_this_run = {
        "place": progress | {"ended_by": ""},
        "extra_epochs": state.length.extra_epochs,
        "epoch_steps": state.steps_per_epoch * engine.components.exchange.num_workers,
    }
    restore_checkpoint(engine, replace(loaded, shared=loaded.shared | of_this_run))
    state.record["ranks"].clear()  # the scores of a finished run's single ranks
    state.last_saved = None
    costs = {"seconds": progress["seconds"], **loaded.shared["costs"]}
    state.record.shared_beginning = {
        "run": shorter,
        "step": progress["step"],
        "costs": costs,
        OTHER_EVALUATIONS: not are_own,
    }
