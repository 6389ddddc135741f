"""Checkpoints and records that are written while the run trains."""

import errno
import json
import math
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor, wait

import h5py
import pytest
import torch

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.files import writer_thread
from structlearn.hpc.files.checkpoints import manager, shard_markers, tensor_feed, tensorfile
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.files.checkpoints.snapshot import copy_arrays
from structlearn.hpc.files.record import Record, RecordContents, RecordWriter
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from structlearn.hpc.run_folder import MANIFEST_FILE, complete_checkpoints
from structlearn.hpc.runtime.errors import RankTimeoutError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest

LIMIT_S = 120.0


@pytest.fixture
def disk(monkeypatch):
    """No file of a checkpoint is written until this event is set."""
    free, write = threading.Event(), tensorfile.write_state
    monkeypatch.setattr(tensorfile, "write_state", lambda *given: free.wait(LIMIT_S) and write(*given))
    yield free
    free.set()


def full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_checkpoint_holds_the_state_as_it_was_when_it_began(tmp_path, disk):
    checkpoints = CheckpointManager(tmp_path, SingleProcess(), "id", 2)
    state = {"weight": torch.zeros(2, 3).t(), "half": torch.zeros((), dtype=torch.bfloat16), "list": []}
    for step in range(3):
        disk.clear()
        checkpoints.async_save(step, 0, state, {})
        state["weight"] += 1
        state["half"] += 1
        state["list"].append(step)
        disk.set()
        found = checkpoints.load().shared
        assert (found["weight"].tolist(), found["half"], len(found["list"])) == ([[step] * 2] * 3, step, step)
    checkpoints.close()


def test_a_copy_takes_the_memory_of_the_one_before_where_it_fits():
    first = copy_arrays({name: torch.zeros(4) for name in ("same", "cut", "type", "gone")}, {})
    same = first["same"]
    second = copy_arrays({"same": torch.ones(4), "cut": torch.ones(1), "type": torch.ones(4).long()}, first)
    assert second["same"] is same
    assert (same.sum(), second["cut"].shape, second["type"].dtype) == (4, (1,), "int64")
    assert not first


def test_a_disk_that_does_not_respond_is_an_error_and_completes_nothing_later(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(writer_thread, "MIN_DEADLINE_S", 0.0)
    checkpoints = CheckpointManager(tmp_path, SingleProcess(), "id", 2, 0.01)
    with pytest.raises(RunError, match=r"waited 0\.01 s for the disk to write .* raise compute\.deadline_s"):
        checkpoints.save(1, 0, {}, {})
    disk.set()
    assert checkpoints._pending.completed.result(LIMIT_S) is False
    assert not list(tmp_path.rglob(MANIFEST_FILE))


# --- a large state, which is not copied --------------------------------------------------------------------


@pytest.fixture
def large(tmp_path, monkeypatch):
    """A manager for which every state is large."""
    monkeypatch.setattr(manager, "MAX_COPIED_BYTES", 0)
    checkpoints = CheckpointManager(tmp_path, SingleProcess(), "id", 2)
    yield checkpoints
    checkpoints.close()


def test_a_large_state_is_converted_tensor_by_tensor_in_the_ranks_thread(large, monkeypatch):
    arrays, convert = [], tensor_feed.to_array

    def watched(tensor):
        assert threading.current_thread() is threading.main_thread()
        assert sum(array() is not None for array in arrays) <= 1
        array = convert(tensor)
        arrays.append(weakref.ref(array))
        return array

    monkeypatch.setattr(tensor_feed, "to_array", watched)
    state = [torch.full((3,), number) for number in range(8)]
    large.async_save(1, 0, state[:5], state[5:])
    torch.foreach.zero_(state)
    loaded = large.load()
    assert [int(tensor[0]) for tensor in loaded.shared + loaded.rank_state] == list(range(len(arrays))) != []


@pytest.mark.parametrize("fault", ["full disk", "no memory"])
def test_a_large_save_that_fails_leaves_the_checkpoint_before(fault, large, tmp_path, monkeypatch):
    state = [torch.ones(2), torch.ones(3)]
    large.save(1, 0, state, state)
    with monkeypatch.context() as patch:
        if fault == "full disk":
            patch.setattr(tensorfile, "_start_crc32", full)
        else:
            patch.setattr(tensor_feed, "to_array", lambda _: bytes(2**60))
        with pytest.raises(RunError if fault == "full disk" else MemoryError):
            large.save(2, 0, state, state)
        large.close()
    assert CheckpointManager(tmp_path, SingleProcess(), "id", 2).load().step == 1


def test_a_large_save_does_not_wait_for_the_disk_forever(large, disk, tmp_path):
    large._writer.deadline_s = 0.01
    with pytest.raises(RunError, match=r"waited 0\.01 s for the disk"):
        large.async_save(1, 0, [torch.ones(2)], {})
    disk.set()
    wait([large._pending.completed], LIMIT_S)
    assert not list(tmp_path.rglob(MANIFEST_FILE))


# --- several ranks, each a thread --------------------------------------------------------------------------


class Among(SingleProcess):
    def __init__(self, rank, meeting, said):
        self.rank, self.size, self._meeting, self._said = rank, len(said), meeting, said
        self._thread = threading.current_thread()

    def all_gather(self, value, what):
        self._said[self.rank] = value
        self.barrier(what)
        heard = json.loads(json.dumps(self._said))
        self.barrier(what)
        return heard

    def barrier(self, what):
        assert threading.current_thread() is self._thread, f"a writer wants to {what}"
        self._meeting.wait(LIMIT_S)


def on_three(folder, body):
    meeting, said = threading.Barrier(3), [None] * 3

    def rank(number):
        checkpoints = CheckpointManager(folder, Among(number, meeting, said), "id", 2)
        try:
            return body(checkpoints, number)
        finally:
            checkpoints.close(0.0)

    with ThreadPoolExecutor(3) as pool:
        return list(pool.map(rank, range(3)))


@pytest.mark.parametrize("seen", [True, False])
def test_shard_markers_complete_a_checkpoint_or_else_the_next_meeting_does(seen, tmp_path, monkeypatch):
    if not seen:
        monkeypatch.setattr(shard_markers, "write_marker", lambda *_: None)

    def body(checkpoints, rank):
        checkpoints.async_save(1, 0, {}, rank)
        return checkpoints.close(LIMIT_S) if seen else checkpoints.wait_for_save()

    on_three(tmp_path, body)
    names = sorted(path.name for path in tmp_path.glob("*/*"))
    assert names == [MANIFEST_FILE, "rank-0000.h5", "rank-0001.h5", "rank-0002.h5", "shared.h5"]
    assert on_three(tmp_path, lambda checkpoints, _: checkpoints.load().rank_state) == [0, 1, 2]


def test_what_ranks_have_in_common_is_stored_once(tmp_path):
    def state(rank):
        return {"frozen": torch.ones(2**16), "anchor": torch.zeros(2**16), "own": torch.full((2**16,), rank + 2.0)}

    def body(checkpoints, rank):
        own = state(rank)
        checkpoints.save(1, 0, {}, own, repeats=checkpoints.find_repeats({}, own, [own["frozen"]]))
        torch.testing.assert_close(checkpoints.load().rank_state, own)

    on_three(tmp_path, body)
    assert sum(path.stat().st_size for path in tmp_path.glob("*/*")) // 2**18 == 5
    alone = CheckpointManager(tmp_path, SingleProcess(), "id", 2).load()
    torch.testing.assert_close(dict(alone.read_rank_state(2)), state(2))


def test_a_checkpoint_without_the_files_of_a_lost_rank_stays_incomplete(tmp_path):
    def body(checkpoints, rank):
        checkpoints.save(1, 0, {}, rank)
        if rank != 2:
            checkpoints.async_save(2, 0, {}, rank)

    on_three(tmp_path, body)
    assert len(list(tmp_path.rglob(MANIFEST_FILE))) == 1
    assert on_three(tmp_path, lambda checkpoints, _: checkpoints.load().step) == [1, 1, 1]


@pytest.mark.parametrize("victim", [0, 2])
def test_the_full_disk_of_one_rank_is_the_error_of_all(victim, tmp_path, monkeypatch):
    write = tensorfile.write_state
    monkeypatch.setattr(
        tensorfile, "write_state", lambda path, state: full() if f"{victim}.h5" in path.name else write(path, state)
    )

    def body(checkpoints, rank):
        checkpoints.async_save(1, 0, {}, rank)
        with pytest.raises(RunError, match=rf"step 1 could not be written \(rank {victim}: no space left"):
            checkpoints.async_save(2, 0, {}, rank)

    on_three(tmp_path, body)
    assert not list(tmp_path.iterdir())


def test_a_record_that_is_due_does_not_wait_for_the_one_that_is_being_written(tmp_path, monkeypatch):
    free, written = threading.Event(), []

    def write(contents, _path):
        free.wait(LIMIT_S)
        written.append(contents.attributes["epoch"])

    monkeypatch.setattr("structlearn.hpc.files.record.MIN_WRITE_INTERVAL_S", 0)
    monkeypatch.setattr(RecordContents, "write", write)
    epochs = iter([1, 2, 3])
    writer = RecordWriter(tmp_path / "record.h5", lambda *_: {"epoch": next(epochs)}, deadline_s=10.0)
    try:
        writer.write_if_due(Record())
        writer.write_if_due(Record())  # a wait would end at the deadline, with an error
    finally:
        free.set()
    writer.write(Record(), "done", "epochs")
    assert written == [1, 3]


# --- in a run ----------------------------------------------------------------------------------------------


@pytest.fixture
def engine(tmp_path):
    values = {"epochs": 4, "model": {"name": "mlp", "widths": [8]}, "checkpoint": {"every_epochs": 1}}
    config = validate_config({**values, "run_dir": str(tmp_path)})
    freeze_config(config)
    threads, before = torch.get_num_threads(), set(threading.enumerate())
    yield Engine(build_components(config, SingleProcess(), StopRequest(), print))
    torch.set_num_threads(threads)
    assert set(threading.enumerate()) <= before


def after_epoch(engine, epoch, act):
    engine.reporter.show_epoch = lambda *_: act() if engine.state.progress.epoch == epoch else None


def recorded(run_dir):
    with h5py.File(run_dir / "record.h5") as file:
        return list(file["epochs/epoch"])


@pytest.mark.parametrize(("owner", "said"), [(tensorfile, r"checkpoint of step \d+"), (RecordContents, r"record\.h5")])
def test_a_writers_error_ends_the_run_at_the_next_step(owner, said, engine, monkeypatch):
    monkeypatch.setattr(owner, "write_state" if owner is tensorfile else "write", full)
    parts = engine.components
    after_epoch(engine, 1, lambda: wait([parts.checkpoints._pending.written, parts.record_file._writing], LIMIT_S))
    with pytest.raises(RunError, match=f"{said} could not be written .*o space left"):
        engine.run(SilentDisplay())
    assert engine.state.progress.step == engine.state.steps_per_epoch + 1


def test_a_run_that_fails_leaves_its_last_checkpoint_and_all_rows(engine, tmp_path, monkeypatch):
    monkeypatch.setattr("structlearn.hpc.files.record.MIN_WRITE_INTERVAL_S", math.inf)

    def fail():
        engine.components.record_file._wait()
        assert recorded(tmp_path) == [1]
        raise ConnectionError

    after_epoch(engine, 3, fail)
    with pytest.raises(ConnectionError):
        engine.run(SilentDisplay())
    assert max(complete_checkpoints(tmp_path)).name.endswith("epoch-00003")
    assert recorded(tmp_path) == [1, 2, 3]


@pytest.mark.parametrize("error", [ValueError, RankTimeoutError])
def test_a_rank_that_fails_gives_the_others_time_to_write_unless_one_is_missing(error, engine, monkeypatch):
    def fail(_batches):
        raise error("enough")

    waits = []
    monkeypatch.setattr(engine, "_train_until_pause", fail)
    monkeypatch.setattr(engine.components.checkpoints, "close", waits.append)
    with pytest.raises(error):
        engine.run(SilentDisplay())
    assert waits == [engine.components.config.compute.deadline_s / 2 if error is ValueError else 1.0]


def test_a_run_trains_while_the_disk_is_busy_and_a_stop_waits_for_it(engine, tmp_path, disk):
    def step():
        if engine.state.local_steps == engine.state.steps_per_epoch + 5:
            assert not any(complete_checkpoints(tmp_path))
            engine.components.stop.requested = True
            disk.set()

    engine.reporter.show_step = step
    assert engine.run(SilentDisplay()) == "stopped"
    assert [
        int(path.name.split("-")[1]) - engine.state.steps_per_epoch for path in sorted(complete_checkpoints(tmp_path))
    ] == [
        0,
        6,
    ]


def test_arrays_follow_a_table_and_earlier_ones_stay_as_they_are():
    table, taken = Record()["steps"], []
    for step in (1, 2, 3):
        table.append(step=step, loss=0.0)
        taken.append(table.arrays()["loss"])
        table.columns["loss"][-1] += step
    assert [each.tolist() for each in taken] == [[0], [1, 0], [1, 2, 0]]
    table.clear()
    for step in (4, 5, 6):
        table.append(step=step, loss=0.0)
    assert table.arrays()["step"].tolist() == [4, 5, 6]
