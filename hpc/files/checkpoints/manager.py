"""Sharded checkpoints: one file per rank, and a manifest that commits them.

Names sort in the order of writing. If a run resumes with another world size or a changed configuration, its step count
may drop. Names then get a prefix that increases each time: step-r00001-. If they were sorted by step alone, a run that
gained ranks would delete its newest checkpoint, and resume from an older one.

Order of events in a save:

1. Every rank finishes the previous save, so only one is in flight, and hands a snapshot of its state to its writer
   thread: a copy or, if that is large, one tensor after the other. ``async_save`` returns here.
2. Each writer writes its files under temporary names, fsyncs and renames them, and fsyncs the folder.
3. The writers of ranks 1, 2, ... each leave a shard marker with the checksums of their files. They may not call MPI.
4. Rank 0's writer polls for all markers, removes them, and writes the manifest atomically. This is the commit.
5. It deletes the oldest checkpoints, each manifest first.
6. In ``wait_for_save`` the ranks all-gather their writers' errors, first for step 2 and then for step 4. After an
   error the checkpoint is discarded, and every rank raises. If the file system has not shown all markers by then, the
   checksums are all-gathered instead, and rank 0 commits with those.

The manifest holds checksums of every byte of the other files, and of itself. Loading takes the newest checkpoint that
is intact on every rank, and reports which ones it skipped and why. Checkpoints hold only plain values and tensors, so
loading one never runs code.
"""

import errno
import json
import shutil
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol

from torch import Tensor

from structlearn.hpc.config.shared_beginning import MANIFEST_KEY, list_beginnings
from structlearn.hpc.files.checkpoints import shard_markers, tensorfile
from structlearn.hpc.files.checkpoints.repeats import Repeats, find_repeats, frozen_file
from structlearn.hpc.files.checkpoints.snapshot import Snapshot, copy_arrays, dtype_names, flatten_storable
from structlearn.hpc.files.checkpoints.tensor_feed import TensorFeed
from structlearn.hpc.files.checkpoints.tensorfile import FORMAT, READABLE_VERSIONS, VERSION, DamagedFileError
from structlearn.hpc.files.writer_thread import WriterThread
from structlearn.hpc.locks.atomic_write import replacing_atomically, sync_folder, write_atomically
from structlearn.hpc.locks.fence import confirm_ownership
from structlearn.hpc.run_folder import CHECKPOINT_NAME, MANIFEST_FILE, is_in_sweep_job
from structlearn.hpc.runtime.errors import NEEDED_ROOM, RunError
from structlearn.hpc.runtime.io_retry import UnreadableFileError, is_file_system_error, retry_reads
from structlearn.hpc.runtime.path_checks import path_exists

SHARED_FILE: Final = "shared.h5"
MAX_COPIED_BYTES: Final = 64 << 20
"""Size of the largest file that is written from a copy. Training waits while a larger one is written."""


class Ranks(Protocol):
    """The part of a `Communicator` that checkpoints need."""

    @property
    def rank(self) -> int:
        """This process's rank."""

    @property
    def size(self) -> int:
        """The number of ranks."""

    def all_gather(self, value: Any, label: str, /) -> list[Any]:
        """Return a JSON value of each rank."""

    def barrier(self, label: str, /) -> None:
        """Wait for all ranks."""


@dataclass(frozen=True)
class LoadedCheckpoint:
    """State loaded from a checkpoint."""

    step: int
    shared: Any
    rank_state: Any
    """This rank's state; None if another number of ranks wrote the checkpoint."""
    world_size: int
    """Number of ranks that wrote the checkpoint."""
    read_rank_state: Callable[[int], Mapping[str, Any]]
    """Returns the state of one of these ranks, as a `LazyState`."""
    skipped: tuple[str, ...] = ()
    """One message for each newer checkpoint that could not be used."""
    run_id: str = ""
    """Identifies the configuration with which the checkpoint was written."""


@dataclass(frozen=True)
class _PendingSave:
    """A checkpoint that has been submitted to this rank's writer thread."""

    folder: Path
    step: int
    written: Future[dict[str, Any]]
    """The manifest entries of this rank's files."""
    completed: Future[bool] | None
    """Whether the manifest was written; None except on rank 0."""
    stop_waiting: threading.Event
    """Ends the wait for shard markers."""
    nbytes: int
    """The size of this rank's tensors in it."""


class CheckpointManager:
    """Saves and loads the checkpoints of one run. Methods are collective unless they say otherwise.

    Args:
        folder: the run's ``checkpoints`` folder.
        comm: the communicator.
        run_id: identifies the configuration. Checkpoints of another one are refused, unless the run had it earlier.
        keep: how many of the newest complete checkpoints to keep.
        deadline_s: longest wait for the disk.
        upgrade: returns a shared state in today's form, given it, its checkpoint's folder and its number of ranks.
        has_samples: whether the shared state holds training samples. Only its owner can then read its file.
    """

    def __init__(
        self,
        folder: Path,
        comm: Ranks,
        run_id: str,
        keep: int,
        deadline_s: float = 600.0,
        upgrade: Callable[[Any, Path, int], Any] = lambda shared, _folder, _ranks: shared,
        *,
        has_samples: bool = False,
    ) -> None:
        self._folder, self._comm, self._run_id, self._keep = folder, comm, run_id, keep
        self._upgrade, self._has_samples = upgrade, has_samples
        self._writer = WriterThread(folder, deadline_s)
        self._pending: _PendingSave | None = None
        self._copies: dict[str, dict[str, Any]] = {}
        """The arrays of the last save by their files, whose memory the next one takes."""
        self._beginnings: dict[int, str] = {}

    def mark_beginning(self, step: int, key: str) -> None:
        """Let the coming checkpoint of a step be kept for longer runs with the same key. Not collective."""
        self._beginnings[step] = key

    @property
    def failed(self) -> bool:
        """Whether this rank's pending write has failed, so that :meth:`wait_for_save` will raise. Not collective."""
        return self._pending is not None and self._writer.failed

    @property
    def is_writing(self) -> bool:
        """Whether this rank's files of the pending checkpoint are still being written. Not collective."""
        return self._pending is not None and not self._pending.written.done()

    @property
    def deadline_s(self) -> float:
        """The longest wait for the disk."""
        return self._writer.deadline_s

    @property
    def writer_cpu_s(self) -> float:
        """CPU seconds that this rank's writer thread has spent on the latest checkpoint. Not collective."""
        return self._writer.cpu_s

    def find_repeats(self, shared: Any, own: Any, frozen: Iterable[Tensor] = ()) -> Repeats:
        """Return what a save of these states need not write. `frozen` are those of their tensors that rarely change."""
        return find_repeats(self._states_by_file(shared, own), frozen, self._comm.rank, self._comm.all_gather)

    def save(
        self, step: int, epoch: int, shared: Any, own: Any, resized: int = 0, repeats: Repeats | None = None
    ) -> None:
        """Write a checkpoint, and block until it is committed.

        Args:
            step: steps made.
            epoch: epochs finished, including their evaluation.
            shared: state shared by all ranks; rank 0 writes it.
            own: this rank's state.
            resized: increases whenever the run resumes with another world size or a changed configuration.
            repeats: the result of :meth:`find_repeats`.

        Raises:
            RunError: on every rank, if any rank could not write. Older checkpoints are untouched.
        """
        self.async_save(step, epoch, shared, own, resized, repeats)
        try:
            self.wait_for_save()
        finally:
            self.close(0.0)

    def async_save(
        self, step: int, epoch: int, shared: Any, own: Any, resized: int = 0, repeats: Repeats | None = None
    ) -> None:
        """Like :meth:`save`, but return as soon as the state may change, and finish in the background.

        It first waits for the previous checkpoint, and raises any error from that.
        """
        self.wait_for_save()
        self._writer.failed, self._writer.cpu_s = False, 0.0
        prefix = f"r{resized:05d}-" if resized else ""
        folder = self._folder / f"step-{prefix}{step:09d}-epoch-{epoch:05d}"
        states, repeats, linked = self._states_by_file(shared, own), repeats or Repeats(), {}
        if repeats.frozen:
            linked = self._writer.wait(self._writer.submit(partial(self._link_frozen, folder, set(repeats.frozen))))
            if not linked:
                states[frozen_file(self._comm.rank)] = dict(sorted(repeats.frozen.items()))
        snapshots, feeds, nbytes = self._take_snapshots(states, repeats)
        if linked:  # another run has no such file to link
            nbytes += sum(tensor.nbytes for tensor in repeats.frozen.values())
        self._pending = self._submit(folder, step, snapshots, linked, nbytes)
        try:
            is_sent = all(feed.send(self._pending.written, self.deadline_s) for feed in feeds)
            if not is_sent:
                self._writer.timed_out = True
                self._writer.wait(self._pending.written)  # raises the error of a timeout
        finally:
            for feed in feeds:
                feed.close()

    def wait_for_save(self) -> None:
        """Wait until the pending checkpoint, if any, is committed. Raises RunError like :meth:`save`."""
        if (job := self._pending) is None:
            return
        self._wait_on_all_ranks(job, job.written, "write a checkpoint")
        job.stop_waiting.set()
        if not self._wait_on_all_ranks(job, job.completed, "complete a checkpoint"):  # the markers were not visible yet
            gathered = self._comm.all_gather(job.written.result(), "list the files of a checkpoint")
            files = {name: entry for entries in gathered for name, entry in entries.items()}
            commit = partial(self._commit, job.folder, job.step, files)
            self._wait_on_all_ranks(
                job, self._writer.submit(commit) if self._comm.rank == 0 else None, "complete a checkpoint"
            )
        self._pending = None

    def close(self, timeout_s: float = 1.0) -> None:
        """Let the pending checkpoint commit if it can, and stop the writer thread. Not collective; never raises.

        Args:
            timeout_s: longest wait for other ranks, which may have failed, after this rank's files are written.
        """
        if (job := self._pending) is not None:
            with suppress(Exception):
                self._writer.wait(job.written)
                if job.completed is None:
                    shard_markers.poll_until((job.folder / MANIFEST_FILE).exists, job.stop_waiting, timeout_s)
                else:
                    wait([job.completed], min(timeout_s, self._writer.deadline_s))
            job.stop_waiting.set()
        self._writer.close()

    def load(
        self, why_unusable: Callable[[LoadedCheckpoint], str] = lambda _: "", lazy: Collection[str] = ()
    ) -> LoadedCheckpoint | None:
        """Load the newest checkpoint that is intact on every rank; None if none was ever committed.

        Args:
            why_unusable: returns why the run cannot resume from an intact checkpoint, or "" if it can.
            lazy: paths of dicts in the states that are verified, but left on disk as a `LazyState`.

        Raises:
            RunError: there are checkpoints, but none is intact, or they belong to another run.
        """
        self.wait_for_save()
        names = self._comm.all_gather(sorted(path.parent.name for path in self._manifests()), "list checkpoints")[0]
        skipped: list[str] = []
        for name in reversed(names):
            loaded, problem = self._try_load(self._folder / name, lazy)
            problem = problem or (why_unusable(loaded) if loaded is not None else None)
            problems = [text for text in self._comm.all_gather(problem, "check a checkpoint") if text]
            if loaded is not None and not problems:
                self._quarantine_damaged(name, names)
                return replace(loaded, skipped=tuple(skipped))
            skipped.append(f"checkpoint {name} is passed over: {'; '.join(dict.fromkeys(problems))}")
        if names:
            raise RunError(self._no_usable_message(names, skipped))
        self._quarantine_damaged("", names)
        return None

    def load_from_other_run(self, folder: Path, lazy: Collection[str] = ()) -> LoadedCheckpoint | None:
        """Load this rank's part of one checkpoint of another run; None if it is damaged or gone. Not collective."""
        return self._try_load(folder, lazy, is_own=False)[0]

    def read_shared(self, lazy: Collection[str] = ()) -> tuple[Any, tuple[str, ...]] | None:
        """Read the shared state from the newest checkpoint in which it is intact; None if there is no checkpoint.

        For read-only tools: it needs no other rank, and changes nothing in the folder.

        Args:
            lazy: as in :meth:`load`.

        Returns:
            The state, and one message for each newer checkpoint that is damaged.

        Raises:
            RunError: there are checkpoints, but none is intact, or they belong to another run.
        """
        names, skipped = [path.parent.name for path in self._manifests()], list[str]()
        for name in reversed(names):
            folder = self._folder / name
            try:
                manifest = _read_manifest(folder / MANIFEST_FILE)
                self._check_run_id(manifest, folder)
                return self._read_shared(folder, manifest, lazy), tuple(skipped)
            except DamagedFileError as error:
                skipped.append(f"checkpoint {name} is passed over: {error}")
        if names:
            raise RunError(self._no_usable_message(names, skipped))
        return None

    def read_newest(self, lazy: Collection[str] = ()) -> LoadedCheckpoint | None:
        """Read the newest checkpoint with its ranks' states, for read-only tools; None if it is missing or damaged."""
        manifests = self._manifests()
        return self._try_load(manifests[-1].parent, lazy)[0] if manifests else None

    # --- the pending checkpoint ------------------------------------------------------------------------

    def _states_by_file(self, shared: Any, own: Any) -> dict[str, Any]:
        """Return the states that this rank writes, by the names of their files."""
        # The shared file comes first, so that it never links to a rank's.
        return ({SHARED_FILE: shared} if self._comm.rank == 0 else {}) | {_rank_file(self._comm.rank): own}

    def _take_snapshots(
        self, states: dict[str, Any], repeats: Repeats
    ) -> tuple[dict[str, Snapshot], list[TensorFeed], int]:
        """Return each file's snapshot, the feeds of those that are too large for a copy, and the bytes of all."""
        snapshots, feeds, sizes = {}, [], []
        spare, self._copies = self._copies, {}
        for file, state in states.items():
            skeleton, tensors = flatten_storable(state)
            links = repeats.links.get(file, {})
            stored = {path: tensor for path, tensor in tensors.items() if path not in links}
            source: TensorFeed | dict[str, Any]
            sizes.append(sum(tensor.nbytes for tensor in stored.values()))
            if sizes[-1] > MAX_COPIED_BYTES:
                source = TensorFeed(stored)
                feeds.append(source)
            else:
                source = self._copies[file] = copy_arrays(stored, spare.get(file, {}))
            snapshots[file] = Snapshot(skeleton, source.items(), dtype_names(stored), links)
        return snapshots, feeds, sum(sizes)

    def _submit(
        self, folder: Path, step: int, states: dict[str, Snapshot], linked: dict[str, Any], nbytes: int
    ) -> _PendingSave:
        stop_waiting = threading.Event()
        written = self._writer.submit(partial(self._write_shard, folder, states, linked))

        def complete() -> bool:
            own = written.result()
            others = shard_markers.collect_markers(folder, self._comm.size, stop_waiting, self._writer.deadline_s)
            if others is None or self._writer.timed_out:  # the run may not hold its folder any more
                return False
            self._commit(folder, step, own | others)
            return True

        completed = self._writer.submit(complete) if self._comm.rank == 0 else None
        return _PendingSave(folder, step, written, completed, stop_waiting, nbytes)

    def _wait_on_all_ranks(self, job: _PendingSave, future: Future[Any] | None, what: str) -> bool:
        """Wait for a job of every rank's writer, and return whether rank 0's result is true. All raise if one fails."""
        problem, result = None, None
        try:
            result = future and self._writer.wait(future)
        except OSError as error:
            problem = f"rank {self._comm.rank}: {_describe_os_error(error, job.folder)}"
        gathered = self._comm.all_gather([problem, bool(result), job.nbytes], what)
        if problems := [trouble for trouble, _, _ in gathered if trouble]:
            self.close(0.0)
            self._pending = None
            self._discard(job.folder)
            raise RunError(self._write_failed_message(job.step, problems, sum(size for _, _, size in gathered)))
        return bool(gathered[0][1])

    # --- one rank's part -------------------------------------------------------------------------------

    def _link_frozen(self, folder: Path, digests: set[str]) -> dict[str, Any]:
        """Link the newest checkpoint's frozen file, if it has these tensors intact. Return its entry, or nothing."""
        confirm_ownership()
        name = frozen_file(self._comm.rank)
        with suppress(OSError, LookupError, DamagedFileError, UnreadableFileError):
            newest = self._manifests()[-1]
            entry = _read_manifest(newest)["files"][name]
            if entry["tensors"].keys() == digests:
                folder.mkdir(exist_ok=True)
                (folder / name).hardlink_to(newest.with_name(name))
                tensorfile.verify_file(folder / name, entry)
                return {name: entry}
        return {}

    def _write_shard(self, folder: Path, states: dict[str, Snapshot], linked: dict[str, Any]) -> dict[str, Any]:
        confirm_ownership()
        folder.mkdir(parents=True, exist_ok=True)
        files = linked | {name: self._write_file(folder / name, state) for name, state in states.items()}
        if self._comm.rank > 0:
            shard_markers.write_marker(folder, self._comm.rank, files)
        return files

    def _write_file(self, path: Path, state: Snapshot) -> dict[str, Any]:
        with replacing_atomically(path, only_writer=True) as temporary:
            if self._has_samples and path.name == SHARED_FILE:
                return tensorfile.write_state(temporary, state, 0o600)
            return tensorfile.write_state(temporary, state)

    def _commit(self, folder: Path, step: int, files: dict[str, Any]) -> None:
        if missing := sorted(name for name in files if not path_exists(folder / name)):
            raise OSError(f"does not see {missing} there, which other ranks wrote")
        shard_markers.remove_markers(folder, self._comm.size)
        tensorfile.resolve_links(files)
        manifest = {
            "format": FORMAT,
            "version": VERSION,
            "run_id": self._run_id,
            "world_size": self._comm.size,
            "step": step,
            "files": files,
        }
        if step in self._beginnings:
            manifest[MANIFEST_KEY] = self._beginnings[step]
        text = json.dumps(manifest, sort_keys=True)
        write_atomically(folder / MANIFEST_FILE, f'{{"crc32": {zlib.crc32(text.encode())}, "manifest": {text}}}\n')
        sync_folder(self._folder)
        try:
            self._remove_old()
        except OSError as error:  # an OSError would count as a failed write, and discard the new checkpoint
            raise RunError(f"{self._folder}: an old checkpoint cannot be removed ({error}); remove it") from error

    def _try_load(
        self, folder: Path, lazy: Collection[str], *, is_own: bool = True
    ) -> tuple[LoadedCheckpoint | None, str | None]:
        """Return (checkpoint, None), or (None, the damage to this rank's part). Raises RunError for another run's."""
        try:
            manifest = _read_manifest(folder / MANIFEST_FILE)
            if is_own:
                self._check_run_id(manifest, folder)
            before, files = manifest["world_size"], manifest["files"]

            def read(rank: int) -> Mapping[str, Any]:
                return tensorfile.open_state(folder / _rank_file(rank), files[_rank_file(rank)])

            shared, own = self._read_shared(folder, manifest, lazy), None
            if before == self._comm.size:
                name = _rank_file(self._comm.rank)
                own = tensorfile.read_state(folder / name, files[name], lazy)
            else:
                for name in sorted(files.keys() - {SHARED_FILE})[self._comm.rank :: self._comm.size]:
                    tensorfile.verify_file(folder / name, files[name])
        except DamagedFileError as error:
            return None, str(error)
        return LoadedCheckpoint(manifest["step"], shared, own, before, read, run_id=manifest["run_id"]), None

    def _read_shared(self, folder: Path, manifest: dict[str, Any], lazy: Collection[str]) -> Any:
        stored = tensorfile.read_state(folder / SHARED_FILE, manifest["files"][SHARED_FILE], lazy)
        return self._upgrade(stored, folder, manifest["world_size"])

    def _check_run_id(self, manifest: dict[str, Any], folder: Path) -> None:
        if manifest["run_id"] != self._run_id and not path_exists(self._folder / f"{manifest['run_id']}.yaml"):
            raise RunError(
                f"{folder}: belongs to run {manifest['run_id']}, but this is run {self._run_id}; "
                f"each run needs a run_dir of its own"
            )

    # --- the folder ------------------------------------------------------------------------------------

    def _manifests(self) -> list[Path]:
        return _list_manifests(self._folder)

    def _remove_old(self) -> None:
        """Remove all but the newest checkpoints and a beginning. Manifests go first, so no rest counts as complete."""
        beginnings = {each.folder for each in list_beginnings(self._folder.parent)}
        for manifest in self._manifests()[: -self._keep]:
            if manifest.parent in beginnings:
                continue
            confirm_ownership()
            manifest.unlink(missing_ok=True)
            shutil.rmtree(manifest.parent, ignore_errors=True)

    def _quarantine_damaged(self, chosen: str, names: list[str]) -> None:
        """Rename newer, damaged checkpoints, so that the user can inspect them; remove incomplete ones."""
        if self._comm.rank == 0:
            for path in self._folder.glob("step-*"):
                confirm_ownership()
                if path.name in names and path.name > chosen:
                    path.rename(_unused_path(path.with_name(f"damaged-{path.name}")))
                elif path.name not in names and CHECKPOINT_NAME.fullmatch(path.name):  # never completed
                    shutil.rmtree(path, ignore_errors=True)
        self._comm.barrier("set damaged checkpoints aside")

    def _discard(self, folder: Path) -> None:
        self._comm.barrier("give up a checkpoint")
        if self._comm.rank == 0:
            confirm_ownership()
            shutil.rmtree(folder, ignore_errors=True)

    def _no_usable_message(self, names: list[str], skipped: list[str]) -> str:
        listed = "\n  ".join(skipped)
        return (
            f"{self._folder}: none of {len(names)} checkpoint(s) can be used:\n  {listed}\n"
            f"Restore one, or remove the folder to start the run from the beginning."
        )

    def _write_failed_message(self, step: int, problems: list[str], nbytes: int) -> str:
        last = self._manifests()
        good = f"the last good one is {last[-1].parent.name}" if last else "none was written before"
        room = NEEDED_ROOM.format(f"{nbytes:,}")
        message = f"the checkpoint of step {step} could not be written ({'; '.join(problems)}); {room}, and {good}"
        if is_in_sweep_job(self._folder.parent):  # the job says how to continue
            return message
        return f"{message}. Make room and run the same command again to resume from there."


@retry_reads
def _list_manifests(folder: Path) -> list[Path]:
    """List the complete checkpoints. `glob` may hide an error, and a checkpoint without a manifest is removed."""
    found = []
    with suppress(FileNotFoundError, NotADirectoryError):
        for path in sorted(folder.iterdir()):
            if path.name.startswith("step-") and CHECKPOINT_NAME.fullmatch(path.name):
                with suppress(FileNotFoundError, NotADirectoryError):
                    (path / MANIFEST_FILE).stat()
                    found.append(path / MANIFEST_FILE)
    return found


def _rank_file(rank: int) -> str:
    return f"rank-{rank:04d}.h5"


@retry_reads
def _read_manifest(path: Path) -> dict[str, Any]:
    try:
        whole = json.loads(path.read_text(encoding="utf-8"))
        manifest = whole["manifest"]
        checksum = zlib.crc32(json.dumps(manifest, sort_keys=True).encode())
        if whole["crc32"] != checksum:
            raise DamagedFileError(f"{path.name}: altered since it was written (its checksum differs)")
        if manifest["format"] != FORMAT or manifest["version"] not in READABLE_VERSIONS:
            raise DamagedFileError(
                f"{path.name}: format {manifest['format']!r}, version {manifest['version']}; "
                f"this structlearn reads {FORMAT!r}, versions 1 to {VERSION}"
            )
    except (OSError, ValueError, KeyError, TypeError) as error:
        if is_file_system_error(error):
            raise
        raise DamagedFileError(f"{path.name}: not a manifest ({error})") from error
    return dict(manifest)


def _describe_os_error(error: OSError, folder: Path) -> str:
    """Return the reason of an error, and on a full disk the free space."""
    if error.errno == errno.ENOSPC:
        nearest = next(path for path in (folder, *folder.absolute().parents) if path.exists())
        free = shutil.disk_usage(nearest).free / 2**20
        return f"no space left on the disk of {folder} ({free:.0f} MiB free)"
    return f"{folder}: {error.strerror or error}"


def _unused_path(path: Path) -> Path:
    candidates = (path, *(path.with_name(f"{path.name}.{count}") for count in range(1, 1000)))
    return next(candidate for candidate in candidates if not path_exists(candidate))
