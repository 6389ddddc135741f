"""Copies on the nodes' own disks. Threads with a barrier stand for ranks."""

import os
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Any, NamedTuple

import pytest

from structlearn.hpc.images import node_staging as module
from structlearn.hpc.images.node_staging import ensure_copy, stage_on_nodes
from structlearn.hpc.images.open_dataset import open_images
from structlearn.hpc.images.packing import Recoding, pack_images


@pytest.fixture
def file(images: Path, tmp_path: Path) -> Path:
    return pack_images(
        open_images(images), tmp_path / "x.h5", Recoding(), on_progress=lambda *_: None, report=print
    ).file


class Staged(NamedTuple):
    paths: list[Path]
    messages: list[str]


def ranks(source: Path, folder: str, count: int = 3) -> Staged:
    """Stage a file on ranks of one node, of which the first copies."""
    barrier, values, messages = Barrier(count, timeout=60), [None] * count, list[str]()

    def gathering(rank: int) -> Callable[[Any, str], list[Any]]:
        def gather(value: Any, what: str) -> list[Any]:
            values[rank] = value
            barrier.wait()
            found = list(values)
            barrier.wait()
            return found

        return gather

    def run(rank: int) -> Path:
        log = messages.append if rank == 0 else lambda _: None
        return stage_on_nodes(source, folder, copies=rank == 0, gather=gathering(rank), log=log)

    with ThreadPoolExecutor(count) as pool:
        return Staged(list(pool.map(run, range(count))), messages)


def test_all_ranks_of_a_node_read_one_copy(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NODE_DISK", str(tmp_path / "disk"))
    found = ranks(file, "$NODE_DISK/data")
    assert len(set(found.paths)) == 1
    copy = found.paths[0]
    assert copy.parent == tmp_path / "disk" / "data"
    assert list(copy.parent.iterdir()) == [copy]
    assert copy.read_bytes() == file.read_bytes()
    assert found.messages == []
    before = copy.stat()
    assert ranks(file, "$NODE_DISK/data").paths[0] == copy
    assert copy.stat().st_mtime_ns == before.st_mtime_ns, "it was used again"


def test_a_copy_of_other_images_or_a_damaged_one_is_not_used(file: Path, images: Path, tmp_path: Path) -> None:
    disk = str(tmp_path / "disk")
    copy = ensure_copy(file, disk, print)
    with copy.open("r+b") as damaged:
        damaged.seek(5000)
        damaged.write(bytes(500))
    copy.with_name(f"{copy.name}.part").write_bytes(b"of a process that was killed")
    assert ensure_copy(file, disk, print).read_bytes() == file.read_bytes()
    file.unlink()
    (images / "train" / "cat" / "0.png").unlink()
    pack_images(open_images(images), file, Recoding(), on_progress=lambda *_: None, report=print)
    other = ensure_copy(file, disk, print)
    assert other != copy
    assert other.read_bytes() == file.read_bytes()


def test_without_room_the_file_itself_is_read(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.shutil, "disk_usage", lambda _: shutil._ntuple_diskusage(10, 5, 5))
    found = ranks(file, str(tmp_path / "disk"))
    assert found.paths == [file] * 3
    assert len(found.messages) == 1
    assert f"reads {file} itself: {tmp_path / 'disk'} has 5 bytes free, and" in found.messages[0]
    assert not list((tmp_path / "disk").iterdir())


def test_a_variable_that_is_not_set(file: Path) -> None:
    found = ranks(file, "$NO_SUCH_DISK/data", 1)
    assert found.paths == [file]
    assert "the variable NO_SUCH_DISK of $NO_SUCH_DISK/data is not set here" in found.messages[0]


def test_a_folder_that_cannot_be_found_out(file: Path) -> None:
    found = ranks(file, "~no-such-user/data")
    assert found.paths == [file] * 3
    assert f"reads {file} itself: " in found.messages[0]


def test_a_copy_that_stands_still_is_given_up(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "STALL_S", 0.0)
    monkeypatch.setattr(module, "POLL_EVERY_S", 0.1)
    (tmp_path / "disk").mkdir()
    name = ensure_copy(file, str(tmp_path / "disk"), print)
    name.unlink()
    with name.with_name(f"{name.name}.part").open("wb") as other:  # another process holds it, and does nothing
        assert module.acquire_flock(other.fileno())
        found = ranks(file, str(tmp_path / "disk"))
    assert found.paths == [file] * 3
    assert "nothing was copied for 0 s" in found.messages[0]
    for thread in threading.enumerate():
        if thread.name == "stage":
            thread.join(60)
    assert not list((tmp_path / "disk").glob("*.h5")), "it does not go on beside the run"


def test_two_runs_on_a_node_copy_once(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copies, write = [], os.pwrite

    def count(*arguments: Any) -> int:
        copies.append(arguments)
        return write(*arguments)

    monkeypatch.setattr(module.os, "pwrite", count)
    with ThreadPoolExecutor(4) as pool:
        found = list(pool.map(lambda _: ensure_copy(file, str(tmp_path / "disk"), print), range(4)))
    assert len(set(found)) == 1
    assert len(copies) == 1


class Interrupted(Exception):  # noqa: N818 - it stands for any end
    """Ends a copy."""


def test_whoever_waited_for_a_copy_never_harms_it(file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What a waiting process has open is the finished copy, once the other has renamed it."""
    copy = ensure_copy(file, str(tmp_path / "disk"), print)
    unfinished = copy.with_name(f"{copy.name}.part")
    copy.rename(unfinished)

    def finished_by_another(descriptor: int, patience_s: float) -> bool:
        unfinished.rename(copy)
        raise Interrupted

    monkeypatch.setattr(module, "acquire_flock", finished_by_another)
    with pytest.raises(Interrupted):
        ensure_copy(file, str(tmp_path / "disk"), print)
    assert copy.read_bytes() == file.read_bytes()


def test_a_copy_that_is_interrupted_leaves_nothing(file: Path, tmp_path: Path) -> None:
    def watch(share: float) -> None:
        raise Interrupted

    with pytest.raises(Interrupted):
        ensure_copy(file, str(tmp_path / "disk"), watch)
    assert not list((tmp_path / "disk").iterdir())


@pytest.mark.parametrize(("factor", "is_copied"), [(1.9, False), (2, True)])
def test_a_copy_in_ram_takes_at_most_half_of_the_memory(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, factor: float, is_copied: bool
) -> None:
    monkeypatch.setattr(module, "is_in_memory", lambda _: True)
    monkeypatch.setattr(module, "job_memory_bytes", lambda: int(factor * file.stat().st_size))
    found = ranks(file, str(tmp_path / "ram"))
    assert (found.paths[0] != file) == is_copied
    assert "is in RAM" in found.messages[0]
