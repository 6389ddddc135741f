"""Checkpoints: one file for each rank, and a manifest that is written last.

    checkpoints/step-000000120-epoch-00004/shared.h5       state shared by all ranks, written by rank 0
    checkpoints/step-000000120-epoch-00004/rank-0000.h5    state of one rank
    checkpoints/step-000000120-epoch-00004/manifest.json   written last: it marks the checkpoint as complete
    checkpoints/0f3a6b9c2d51.yaml                          a configuration that the run had before, by its run_id

Names sort in the order of writing. If a run goes on with another number of ranks or a changed configuration, steps may
restart at a lower number. The names then begin with step-r and a number that grows each time: step-r00001-. Sorted by
steps alone, a run that has got more ranks would remove its newest checkpoint, and resume from an older one.

A file is written under a temporary name, synced to the disk (fsync) and renamed; then the rename is synced. The
manifest holds checksums of every byte of the other files, and one of itself. Loading takes the newest checkpoint that
is intact on every rank, and reports which ones it passed over and why.
"""

import errno
import json
import shutil
import zlib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.fence import confirm
from structlearn.hpc.config.folder import MANIFEST, sync_folder, write_atomically
from structlearn.hpc.errors import RunError
from structlearn.hpc.files import tensorfile
from structlearn.hpc.files.tensorfile import FORMAT, VERSION, DamagedFileError

SHARED: Final = "shared.h5"


@dataclass(frozen=True)
class Loaded:
    """State loaded from a checkpoint."""

    step: int
    shared: Any
    own: Any
    """This rank's state; None if another number of ranks wrote the checkpoint."""
    world_size: int
    """Number of ranks that wrote the checkpoint."""
    read: Callable[[int], Any]
    """Reads the state of one of these ranks."""
    passed_over: tuple[str, ...] = ()
    """Newer checkpoints that were damaged, one sentence each."""
    run_id: str = ""
    """Names the configuration that the run had when it wrote the checkpoint."""


class Checkpoints:
    """The checkpoints of one run. Every method is collective.

    Args:
        folder: the run's ``checkpoints`` folder.
        comm: the ranks.
        run_id: names the configuration; a checkpoint of another one is refused, unless the run had that one before.
        keep: how many of the newest complete checkpoints stay.
        tell: called on rank 0 with a sentence the user should read.
    """

    def __init__(self, folder: Path, comm: Communicator, run_id: str, keep: int, tell: Callable[[str], None]) -> None:
        self._folder, self._comm, self._run_id, self._keep, self._tell = folder, comm, run_id, keep, tell

    def save(self, step: int, epoch: int, shared: Any, own: Any, resized: int = 0) -> None:
        """Write a checkpoint; returns when it is on the disk and complete on every rank.

        Args:
            step: steps made.
            epoch: epochs finished, evaluation included.
            shared: state shared by all ranks; rank 0 writes it.
            own: this rank's state.
            resized: grows each time that the run continues with another number of ranks or a changed configuration.

        Raises:
            RunError: on every rank, when one of them could not write. Older checkpoints are untouched.
        """
        again = f"r{resized:05d}-" if resized else ""
        folder = self._folder / f"step-{again}{step:09d}-epoch-{epoch:05d}"
        files: dict[str, Any] = {}
        problem = None
        try:
            confirm()
            folder.mkdir(parents=True, exist_ok=True)
            files[f"rank-{self._comm.rank:04d}.h5"] = self._write(folder / f"rank-{self._comm.rank:04d}.h5", own)
            if self._comm.rank == 0:
                files[SHARED] = self._write(folder / SHARED, shared)
        except OSError as error:
            problem = f"rank {self._comm.rank}: {_reason(error, folder)}"
        gathered = self._comm.gather([problem, files], "write a checkpoint")
        problems = [trouble for trouble, _ in gathered if trouble]
        if not problems and self._comm.rank == 0:
            everything = {name: entry for _, entries in gathered for name, entry in entries.items()}
            problems += self._commit(folder, step, everything)
        problems = self._comm.gather(problems, "complete a checkpoint")[0] or problems
        if problems:
            self._discard(folder)
            raise RunError(self._cannot_write(step, problems))
        if self._comm.rank == 0:
            self._prune()

    def load(self, unfit: Callable[[Loaded], str] = lambda _: "") -> Loaded | None:
        """Load the newest checkpoint that is intact on every rank; None if no complete one was ever written.

        Args:
            unfit: returns why a run cannot go on from an intact checkpoint; empty if it can.

        Raises:
            RunError: there are checkpoints, but none is intact, or they belong to another run.
        """
        names = self._comm.gather(sorted(path.parent.name for path in self._committed()), "list checkpoints")[0]
        passed_over: list[str] = []
        for name in reversed(names):
            loaded, problem = self._try(self._folder / name)
            problem = problem or (unfit(loaded) if loaded is not None else None)
            problems = [text for text in self._comm.gather(problem, "check a checkpoint") if text]
            if loaded is not None and not problems:
                self._set_aside(name, names)
                return replace(loaded, passed_over=tuple(passed_over))
            passed_over.append(f"checkpoint {name} is passed over: {'; '.join(dict.fromkeys(problems))}")
        if names:
            raise RunError(self._none_whole(names, passed_over))
        self._set_aside("", names)
        return None

    def read_shared(self) -> tuple[Any, tuple[str, ...]] | None:
        """Read the shared state from the newest checkpoint in which it is intact; None if there is no checkpoint.

        For programs that only read: it needs no other rank, and changes nothing in the folder.

        Returns:
            The state, and the newer checkpoints that are damaged, one sentence each.

        Raises:
            RunError: there are checkpoints, but none is intact, or they belong to another run.
        """
        names, passed_over = [path.parent.name for path in self._committed()], list[str]()
        for name in reversed(names):
            folder = self._folder / name
            try:
                manifest = _read_manifest(folder / MANIFEST)
                self._refuse_foreign(manifest, folder)
                return tensorfile.read(folder / SHARED, manifest["files"][SHARED]), tuple(passed_over)
            except DamagedFileError as error:
                passed_over.append(f"checkpoint {name} is passed over: {error}")
        if names:
            raise RunError(self._none_whole(names, passed_over))
        return None

    # --- one rank's part -------------------------------------------------------------------------------

    def _write(self, path: Path, state: Any) -> dict[str, Any]:
        temporary = path.with_name(f".{path.name}.tmp")
        confirm()
        temporary.unlink(missing_ok=True)
        try:
            entry = tensorfile.write(temporary, state)
            confirm()
            temporary.replace(path)
        except BaseException:
            confirm()  # the name may be another run's by now
            temporary.unlink(missing_ok=True)
            raise
        sync_folder(path.parent)
        return entry

    def _commit(self, folder: Path, step: int, files: dict[str, Any]) -> list[str]:
        if missing := sorted(name for name in files if not (folder / name).exists()):
            return [f"rank 0: does not see {missing} in {folder}, which other ranks wrote"]
        manifest = {
            "format": FORMAT,
            "version": VERSION,
            "run_id": self._run_id,
            "world_size": self._comm.size,
            "step": step,
            "files": files,
        }
        text = json.dumps(manifest, sort_keys=True)
        try:
            write_atomically(folder / MANIFEST, f'{{"crc32": {zlib.crc32(text.encode())}, "manifest": {text}}}\n')
            sync_folder(self._folder)
        except OSError as error:
            return [f"rank 0: {_reason(error, folder)}"]
        return []

    def _try(self, folder: Path) -> tuple[Loaded | None, str | None]:
        """Return a checkpoint, or what is wrong with this rank's part. Raises RunError if it is of another run."""
        try:
            manifest = _read_manifest(folder / MANIFEST)
            self._refuse_foreign(manifest, folder)
            before = manifest["world_size"]

            def read(rank: int) -> Any:
                name = f"rank-{rank:04d}.h5"
                return tensorfile.read(folder / name, manifest["files"][name])

            shared = tensorfile.read(folder / SHARED, manifest["files"][SHARED])
            own = read(self._comm.rank) if before == self._comm.size else None
            for rank in range(before) if own is None else ():
                read(rank)  # verifies it; there may be many, so none is kept
        except DamagedFileError as error:
            return None, str(error)
        return Loaded(manifest["step"], shared, own, before, read, run_id=manifest["run_id"]), None

    def _refuse_foreign(self, manifest: dict[str, Any], folder: Path) -> None:
        if manifest["run_id"] != self._run_id and not (self._folder / f"{manifest['run_id']}.yaml").exists():
            raise RunError(
                f"{folder}: belongs to run {manifest['run_id']}, but this is run {self._run_id}; "
                f"each run needs a run_dir of its own"
            )

    # --- the folder ------------------------------------------------------------------------------------

    def _committed(self) -> list[Path]:
        return sorted(self._folder.glob(f"step-*/{MANIFEST}"))

    def _prune(self) -> None:
        """Remove all but the newest checkpoints, each manifest first: a half-removed one then counts as incomplete."""
        for manifest in self._committed()[: -self._keep]:
            confirm()
            manifest.unlink(missing_ok=True)
            shutil.rmtree(manifest.parent, ignore_errors=True)

    def _set_aside(self, chosen: str, names: list[str]) -> None:
        """Rename newer, damaged checkpoints, so that the user can inspect them; remove incomplete ones."""
        if self._comm.rank == 0:
            for path in self._folder.glob("step-*"):
                confirm()
                if path.name in names and path.name > chosen:
                    path.rename(_free_name(path.with_name(f"damaged-{path.name}")))
                elif path.name not in names:  # never completed
                    shutil.rmtree(path, ignore_errors=True)
        self._comm.barrier("set damaged checkpoints aside")

    def _discard(self, folder: Path) -> None:
        self._comm.barrier("give up a checkpoint")
        if self._comm.rank == 0:
            confirm()
            shutil.rmtree(folder, ignore_errors=True)

    def _none_whole(self, names: list[str], passed_over: list[str]) -> str:
        listed = "\n  ".join(passed_over)
        return (
            f"{self._folder}: none of {len(names)} checkpoint(s) can be used:\n  {listed}\n"
            f"Restore one, or remove the folder to start the run from the beginning."
        )

    def _cannot_write(self, step: int, problems: list[str]) -> str:
        last = self._committed()
        good = f"the last good one is {last[-1].parent.name}" if last else "none was written before"
        return (
            f"the checkpoint of step {step} could not be written ({'; '.join(problems)}); {good}. "
            f"Make room and run the same command again to go on from there."
        )


def _read_manifest(path: Path) -> dict[str, Any]:
    try:
        whole = json.loads(path.read_text(encoding="utf-8"))
        manifest = whole["manifest"]
        checksum = zlib.crc32(json.dumps(manifest, sort_keys=True).encode())
        if whole["crc32"] != checksum:
            raise DamagedFileError(f"{path.name}: altered since it was written (its checksum differs)")
        if (manifest["format"], manifest["version"]) != (FORMAT, VERSION):
            raise DamagedFileError(
                f"{path.name}: format {manifest['format']!r}, version {manifest['version']}; "
                f"this structlearn reads {FORMAT!r}, version {VERSION}"
            )
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise DamagedFileError(f"{path.name}: not a manifest ({error})") from error
    return dict(manifest)


def _reason(error: OSError, folder: Path) -> str:
    """Return the reason of an error, and on a full disk the free space."""
    if error.errno == errno.ENOSPC:
        nearest = next(path for path in (folder, *folder.absolute().parents) if path.exists())
        free = shutil.disk_usage(nearest).free / 2**20
        return f"no space left on the disk of {folder} ({free:.0f} MiB free)"
    return f"{folder}: {error.strerror or error}"


def _free_name(path: Path) -> Path:
    candidates = (path, *(path.with_name(f"{path.name}.{count}") for count in range(1, 1000)))
    return next(candidate for candidate in candidates if not candidate.exists())
