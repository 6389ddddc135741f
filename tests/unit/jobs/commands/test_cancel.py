"""``structlearn cancel`` and ``logs --follow``: when jobs are cancelled, and how often SLURM is queried."""

import json
import time

import pytest

from structlearn.hpc.config.run_config import Config
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.logs import print_logs
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt, is_cancelled, read_attempts
from structlearn.jobs.sweep.state.sweep_folder import Submission


class Scene:
    """A clock, and a SLURM in which run a trains and run b waits. `events` happen at their seconds."""

    def __init__(self, folder) -> None:
        self.folder, self.now, self.events, self.ended, self.asked = folder, 0, {}, [], 0
        self.jobs = {"7_0": "running", "7_1": "pending"}
        folder.add_runs([SweepRun(name, name, Config(), Resources(signal_s=100)) for name in "ab"])
        folder.append_submission(Submission(0, "slurm", {"7_0": ["a"], "7_1": ["b"]}))
        self.say("running")

    def say(self, state: str = "stopped") -> None:
        status = {"state": state, "started": 5, "heartbeat": time.time()}
        (self.folder.run_dir("a") / "status.json").write_text(json.dumps(status))

    def note(self) -> None:
        append_attempt(self.folder.run_dir("a"), Attempt("7_0", 4, time.time(), 75, "stopped"))

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        assert self.now < 1000
        self.events.get(self.now, lambda: None)()

    def job_states(self, _names) -> dict[str, str]:
        self.asked += 1
        return self.jobs

    def cancel(self, names) -> None:
        self.ended.append((self.now, names))


@pytest.fixture
def scene(pair, monkeypatch) -> Scene:
    made = Scene(pair)
    for name in ("commands.cancel", "commands.logs", "clusters.run_watcher"):
        monkeypatch.setattr(f"structlearn.jobs.{name}.time", made)
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.cancel_jobs", made.cancel)
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.query_job_states", made.job_states)
    return made


def test_a_pending_job_ends_at_once_and_one_that_trains_after_its_ranks(scene) -> None:
    scene.events = {40: scene.say, 45: scene.note}
    assert cancel_sweep(scene.folder.path, []) == 0
    assert scene.ended == [(0, ["7_1"]), (45, ["7_0"])]
    assert scene.asked == 3


def test_ranks_that_do_not_stop_are_ended_and_named(scene, capfd) -> None:
    assert cancel_sweep(scene.folder.path, ["a"]) == 0
    assert scene.ended == [(161, ["7_0"])]
    assert "1 run did not stop in time (a)" in capfd.readouterr().err


def test_a_job_that_is_gone_is_not_waited_for(scene) -> None:
    scene.events = {3: scene.jobs.clear}
    cancel_sweep(scene.folder.path, ["a"])
    assert (scene.now, scene.ended) == (31, [])


@pytest.mark.parametrize(("runs", "ended"), [(["a"], []), (["a", "b"], [(2, ["7_0"])])])
def test_a_pack_ends_only_with_all_its_runs_and_after_the_one_that_trains(scene, runs, ended) -> None:
    scene.folder.append_submission(Submission(1, "slurm", {"7_0": ["a", "b"]}))
    scene.events = {1: scene.say, 2: scene.note}
    cancel_sweep(scene.folder.path, runs)
    assert scene.ended == ended
    assert [run for run in "ab" if is_cancelled(read_attempts(scene.folder.run_dir(run)))] == runs


def test_following_a_run_asks_rarely_and_ends_with_it(scene) -> None:
    scene.events = {599: lambda: scene.say("done"), 600: scene.note}
    assert print_logs(scene.folder.path, "a", follow=True) == 0
    assert (scene.now, scene.asked) == (600, 21)


def test_a_requeued_run_is_cancelled_while_another_cluster_is_away(scene, monkeypatch) -> None:
    scene.folder.append_submission(Submission(1, "slurm", {"8@here": ["a"], "8@away": ["b"]}))
    scene.say("stopped")
    monkeypatch.setattr(
        "structlearn.jobs.clusters.slurm.query_job_states",
        lambda names: None if "8@away" in names else {"8@here": "pending"},
    )
    cancel_sweep(scene.folder.path, ["a"])
    assert scene.ended == [(0, ["8@here"])]
