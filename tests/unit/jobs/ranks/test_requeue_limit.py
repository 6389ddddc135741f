"""A script that never gets further is not requeued for ever."""

import json

import pytest

from structlearn.hpc.run_folder import read_status
from structlearn.jobs.ranks.job_controller import MAX_REQUESTS, limit_requeues
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.sweep.state.attempts import (
    RETRIED,
    Attempt,
    append_attempt,
    append_mark,
    has_given_up,
    read_attempts,
)


@pytest.fixture
def stop(tmp_path, monkeypatch):
    """Record a stopped attempt, and return whether the run is requeued."""
    monkeypatch.setattr("os.fsync", lambda _: None)
    ScriptLaunch(["run"], ".").write(tmp_path)

    def record(place="", *, timed_out=True, **status):
        (tmp_path / "status.json").write_text(json.dumps({"state": "stopped", **status}))
        attempt = Attempt("7", 0, 0, 75, "stopped", place=place)
        append_attempt(tmp_path, limit_requeues(tmp_path, attempt, lambda: timed_out))
        return not has_given_up(read_attempts(tmp_path))

    return record


def test_the_third_timeout_is_final_until_a_retry(stop, tmp_path):
    assert [stop(), stop(timed_out=False), stop(), stop(timed_out=False), stop()] == [True] * 4 + [False]
    assert "time limit 3 times" in read_status(tmp_path)["error"]
    append_mark(tmp_path, RETRIED)
    assert [stop() for _ in range(3)] == [True, True, False]


def test_only_checkpoints_that_are_loaded_are_progress(stop):
    assert [stop(f"step-{number}", resumes=True) for number in (1, 2, 3, 4, 4, 4, 4)] == [True] * 6 + [False]


def test_checkpoints_that_are_never_loaded_are_no_progress(stop):
    assert [stop(f"step-{number}") for number in range(3)] == [True, True, False]


def test_a_script_that_asks_has_more_requeues(stop):
    asked = [stop(timed_out=False, ended_by="request", saves_itself=True) for _ in range(MAX_REQUESTS + 1)]
    assert asked == [True] * MAX_REQUESTS + [False]


def test_the_limit_can_be_set_and_trainings_have_none(stop, tmp_path):
    ScriptLaunch(["run"], ".", max_requeues=0).write(tmp_path)
    assert not stop()
    (tmp_path / "launch.json").unlink()
    assert all(stop() for _ in range(4))
