"""A full disk is named as the cause, uses up no restart, and is followed by one `retry`."""

import errno
import json
import os
import sys
import tempfile
import time

import pytest

from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import NEEDED_ROOM
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.ranks import job_controller
from structlearn.jobs.ranks.job_controller import JobController
from structlearn.jobs.sweep.state import disk_room
from structlearn.jobs.sweep.state.attempts import has_given_up, read_attempts
from structlearn.jobs.sweep.state.disk_room import (
    DISK_FULL,
    DISK_FULL_FILE,
    EXIT_DISK_FULL,
    RESERVE_BYTES,
    RESERVE_FILE,
    DiskFullError,
    report_full_disk,
    reserve_room,
)
from tests.support.study_lab import Lab, seeds_of


def job(folder, output="", names="a"):
    """Run a job whose ranks print a line and fail without a status."""
    line = [sys.executable, "-S", "-c", "import sys; sys.exit(sys.argv[1])", output]
    return JobController([folder.run_dir(name) for name in names], lambda _: line, "7_0")()


def fill_disk(patch, number=errno.ENOSPC):
    """Let every synced write fail."""

    def refuse(_):
        raise OSError(number, os.strerror(number))

    patch.setattr(os, "fsync", refuse)


@pytest.fixture(autouse=True)
def _hurry(monkeypatch):
    monkeypatch.setattr(job_controller, "RESTART_DELAY_S", 0.0)


@pytest.mark.parametrize(
    "output",
    [
        str(OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "model.pt")),
        str(OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))),
        f"RuntimeError: Can't decrement id ref count (unable to extend file properly, errno = {errno.EDQUOT}, error",
        "the checkpoint of step 9 could not be written (rank 1: no space left on the disk of runs (0 MiB free))",
    ],
)
def test_a_full_disk_ends_the_job_and_uses_up_no_restart(pair, output, capsys):
    for _ in range(3):
        assert job(pair, output, "ab") == EXIT_DISK_FULL
    attempts = read_attempts(pair.run_dir("a"))
    assert [attempt.how for attempt in attempts] == ["stopped"] * 3
    assert not has_given_up(attempts)
    assert not read_attempts(pair.run_dir("b"))
    status = read_status(pair.run_dir("a"))
    assert (status["state"], status["error"]) == ("stopped", f"{DISK_FULL}: {output}")
    assert output in capsys.readouterr().err
    assert (pair.metadata / DISK_FULL_FILE).read_text() == output
    assert not (pair.metadata / RESERVE_FILE).exists()


@pytest.mark.parametrize("output", ["HTTP 429: Quota exceeded for requests", "[Errno 2] No such file", "errno = 280"])
def test_other_failures_still_count(pair, output):
    assert job(pair, output) == 1
    assert has_given_up(read_attempts(pair.run_dir("a")))
    assert (pair.metadata / RESERVE_FILE).stat().st_size == RESERVE_BYTES


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_failure_without_a_message_is_explained_by_a_test_write(pair, monkeypatch, capsys, number):
    reserve_room(pair)
    fill_disk(monkeypatch, number)
    assert job(pair, "PytorchStreamWriter failed writing file data/0") == EXIT_DISK_FULL
    assert os.strerror(number) in capsys.readouterr().err
    assert os.strerror(number) in (pair.metadata / DISK_FULL_FILE).read_text()


def test_a_quota_on_files_is_the_cause_although_the_run_has_freed_a_few(pair, monkeypatch):
    create, free = tempfile.TemporaryFile, iter(range(3))

    def create_within_quota(**options):
        if next(free, None) is None:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return create(**options)

    monkeypatch.setattr(tempfile, "TemporaryFile", create_within_quota)
    assert job(pair, "the supervisor has ended") == EXIT_DISK_FULL


def test_queued_jobs_start_no_run_until_there_is_room(pair, monkeypatch):
    report_full_disk(pair, DiskFullError("another job has seen it"))
    with monkeypatch.context() as patch:
        fill_disk(patch)
        assert job(pair) == EXIT_DISK_FULL
    assert not list(pair.run_dir("a").iterdir())
    assert job(pair, "a bug") == 1
    assert not (pair.metadata / DISK_FULL_FILE).exists()


def failed_save(size):
    return f"a checkpoint was not written ({os.strerror(errno.EDQUOT)}); {NEEDED_ROOM.format(f'{size:,}')}"


def limit_files(patch, size):
    """Let the sync of a larger file fail, as under a quota with that much left. Return the sizes that have failed."""
    refused = []

    def sync(descriptor):
        if (written := os.fstat(descriptor).st_size) > size:
            refused.append(written)
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    patch.setattr(os, "fsync", sync)
    return refused


def test_no_run_starts_until_the_largest_failed_checkpoint_would_fit(pair, monkeypatch):
    assert job(pair, failed_save(5_000_000)) == EXIT_DISK_FULL
    for cause in (failed_save(900_000), "a log has no room"):  # of runs that were training already
        report_full_disk(pair, DiskFullError(cause))
    limit_files(monkeypatch, 4_999_999)
    for _ in range(2):
        assert job(pair, "a bug", "b") == EXIT_DISK_FULL
    assert not read_attempts(pair.run_dir("b"))
    limit_files(monkeypatch, 5_000_000)
    assert job(pair, "a bug", "b") == 1
    assert not (pair.metadata / DISK_FULL_FILE).exists()
    assert sum(path.stat().st_size for path in pair.metadata.iterdir()) < 2 * RESERVE_BYTES


def test_the_newest_checkpoint_gives_the_size_if_another_write_has_failed(pair, monkeypatch):
    checkpoint = pair.run_dir("a") / "checkpoints" / "step-000000001-epoch-00001"
    checkpoint.mkdir(parents=True)
    (checkpoint / "manifest.json").write_bytes(bytes(1_000_000))
    assert job(pair, os.strerror(errno.EDQUOT)) == EXIT_DISK_FULL
    limit_files(monkeypatch, 900_000)
    assert job(pair, "a bug", "b") == EXIT_DISK_FULL


def test_a_queue_of_jobs_makes_one_large_test_write_and_a_command_always_makes_it(pair, monkeypatch):
    monkeypatch.setattr(disk_room, "LARGE_PROBE_BYTES", 500_000)
    report_full_disk(pair, DiskFullError(failed_save(1_000_000)))
    os.utime(pair.metadata / DISK_FULL_FILE, (0, 0))
    refused = limit_files(monkeypatch, 900_000)
    assert [job(pair) for _ in range(3)] == [EXIT_DISK_FULL] * 3
    assert refused == [1_000_000]
    limit_files(monkeypatch, 1_000_000)
    reserve_room(pair)
    assert job(pair, "a bug") == 1


def test_retry_refuses_without_room_for_the_checkpoint_and_then_continues(tmp_path, monkeypatch, capsys):
    lab = Lab(tmp_path, monkeypatch)
    lab.send()
    lab.jobs.clear()
    report_full_disk(lab.folder, DiskFullError(failed_save(1_000_000)))
    assert "1,000,000 bytes" in lab.status(capsys, as_json=True)["disk_full"]
    with monkeypatch.context() as patch:
        limit_files(patch, 900_000)
        with pytest.raises(DiskFullError, match="1,000,000 bytes"):
            lab.retry()
    assert not lab.jobs
    lab.retry()
    assert lab.finish() == {"done": 5}


def test_status_names_the_cause_if_nothing_could_be_written_and_retry_continues(tmp_path, monkeypatch, capsys):
    lab = Lab(tmp_path, monkeypatch)
    lab.send()
    first = lab.folder.run_dir(next(iter(lab.folder.runs())))
    (first / "status.json").write_text(json.dumps({"state": "running", "heartbeat": time.time()}))
    lab.jobs.clear()
    with monkeypatch.context() as patch:
        patch.setattr("pathlib.Path.write_text", lambda *_, **__: (_ for _ in ()).throw(OSError(errno.EDQUOT, "")))
        report_full_disk(lab.folder, DiskFullError("never written"))
    assert sorted(state.kind for state in query_run_states(lab.folder)) == ["lost", "new", "new"]
    assert DISK_FULL in lab.status(capsys)
    with monkeypatch.context() as patch:
        fill_disk(patch, errno.EDQUOT)
        assert os.strerror(errno.EDQUOT) in lab.status(capsys, as_json=True)["disk_full"]
    lab.retry()
    assert "disk_full" not in lab.status(capsys, as_json=True)
    assert lab.finish() == {"done": 5}
    assert lab.runs() == seeds_of(0.1)


def test_status_writes_nothing_while_all_runs_have_jobs_or_are_done(tmp_path, monkeypatch, capsys):
    lab = Lab(tmp_path, monkeypatch)
    lab.send()
    monkeypatch.setattr(disk_room, "probe_room", lambda _: pytest.fail("it has written"))
    assert "disk_full" not in lab.status(capsys, as_json=True)
    lab.finish()
    assert "disk_full" not in lab.status(capsys, as_json=True)
