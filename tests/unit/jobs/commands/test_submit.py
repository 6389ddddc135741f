"""``structlearn submit``, ``status`` and ``retry`` with the debug backend."""

import json
import shutil
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.clusters.backends import BACKENDS
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.logs import print_logs
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.commands.submit_jobs import submit_runs
from structlearn.jobs.sweep.file.resources import Resources, group_by_resources
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt, read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SUBMISSIONS_FILE, Submission, SweepFolder


@pytest.fixture
def sweep(tmp_path: Path) -> Path:
    """A sweep file of two short runs."""
    values: dict[str, Any] = {
        "run_dir": str(tmp_path / "s"), "epochs": 1, "data": {"name": "digits", "train_size": 200},
        "optimizer": {"name": "sgd"}, "sweep": {"grid": {"optimizer.lr": [0.1, 0.2]}},
    }  # fmt: skip
    path = tmp_path / "sweep.yaml"
    path.write_text(yaml_io.dump_yaml(values))
    return path


def torch_finds_cuda() -> bool:
    import torch

    return torch.cuda.is_available()


def seen(folder: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    capsys.readouterr()
    assert print_status(folder, everything=False, as_json=True) == 0
    found: dict[str, Any] = json.loads(capsys.readouterr().out)
    return found


def test_shrink_is_refused_before_a_slurm_job_waits_in_the_queue(sweep) -> None:
    changes = ["--exchange.name", "gossip", "--exchange.rho", "0.5", "--compute.fault_tolerance", "shrink"]
    changes += ["--resources.ranks", "2"]
    with pytest.raises(ConfigError, match="got shrink, but srun ends all ranks"):
        submit_sweep(sweep, changes, "slurm", dry_run=True, as_json=False)
    assert submit_sweep(sweep, changes, "debug", dry_run=True, as_json=False) == 0


def test_what_fails_in_this_process_is_the_commands_failure(sweep, tmp_path, capfd) -> None:
    changes = ["--compute.device", "cuda"]
    if torch_finds_cuda():
        pytest.skip("a CUDA device is here")
    assert submit_sweep(sweep, changes, "debug", dry_run=False, as_json=True) == 1
    said = capfd.readouterr()
    assert json.loads(said.out)["submitted"] == 2
    found = seen(tmp_path / "s", capfd)
    assert found["counts"] == {"failed": 2}
    assert "compute.device" in found["runs"][0]["error"]


@pytest.mark.device_ci
@pytest.mark.slow
def test_a_sweep_in_this_process(sweep, tmp_path, capsys) -> None:
    folder = tmp_path / "s"
    submit_sweep(sweep, [], "debug", dry_run=True, as_json=False)
    assert "to be submitted: 2 runs" in capsys.readouterr().out
    assert not folder.exists()
    submit_sweep(sweep, [], "debug", dry_run=False, as_json=False)
    said = capsys.readouterr().out
    assert "training 2 runs here" in said
    found = seen(folder, capsys)
    assert found["counts"] == {"done": 2}
    first = found["runs"][0]["id"]
    submit_sweep(sweep, [], "debug", dry_run=False, as_json=False)
    assert "nothing to submit" in capsys.readouterr().out
    print_status(folder, everything=False, as_json=False)
    assert first in capsys.readouterr().out
    assert read_status(folder / first)["state"] == "done"
    assert retry_runs(folder, None, failed=True) == 0
    assert cancel_sweep(folder, []) == 0
    said = capsys.readouterr().out
    assert "nothing to retry: no run is failed" in said
    assert "nothing to cancel" in said


@pytest.fixture
def end_runs_as(monkeypatch):
    """Make the runs of the debug backend end at once, each in the next of some states."""

    def plan(*states: str) -> None:
        left = iter(states)

        def run_once(run_dir, *_):
            state = next(left)
            (run_dir / "status.json").write_text(json.dumps({"state": state, "error": "the cause"}))
            return {"done": 0, "failed": 1, "stopped": 75}[state]

        monkeypatch.setattr("structlearn.jobs.clusters.backends.run_once", run_once)

    return plan


def test_submit_and_retry_in_this_process_end_with_the_outcome(sweep, tmp_path, capsys, end_runs_as) -> None:
    end_runs_as("done", "failed", "failed", "stopped", "done")
    assert submit_sweep(sweep, [], "debug", dry_run=False, as_json=False) == 1
    said = capsys.readouterr().out
    assert "1 failed, 1 done" in said
    assert "the cause" in said
    assert "retry --failed" in said.splitlines()[-1]
    assert submit_sweep(sweep, [], "debug", dry_run=False, as_json=False) == 1  # or `submit && paper` would go on
    assert retry_runs(tmp_path / "s", None, failed=False) == 0
    assert "retry --failed" in capsys.readouterr().out
    for failed, exit_code, counts in [(True, 1, "1 failed"), (True, 1, "1 stopped"), (False, 0, "2 done")]:
        assert retry_runs(tmp_path / "s", None, failed=failed) == exit_code
        assert counts in capsys.readouterr().out


def test_failed_runs_alone_are_retried(tmp_path, capsys, monkeypatch) -> None:
    folder = SweepFolder(tmp_path / "s")
    config = validate_config({})
    runs = [
        SweepRun(name, name, replace(config, run_dir=str(folder.path / name)), Resources()) for name in ("ab", "ac")
    ]
    folder.add_runs(runs)
    for run, state in zip(runs, ("failed", "done"), strict=True):
        freeze_config(run.config)
        (folder.path / run.id / "status.json").write_text(json.dumps({"state": state, "error": "why\nmore"}))
        append_attempt(folder.path / run.id, Attempt("1", 0, 1, 1, "failed", "why"))
    with pytest.raises(ConfigError, match="was never submitted to a cluster; choose one with --cluster"):
        retry_runs(folder.path, None, failed=True)
    given = []
    monkeypatch.setattr(
        "structlearn.jobs.commands.retry.submit_runs", lambda _, runs, cluster: given.append((runs, cluster)) or ["1"]
    )
    retry_runs(folder.path, "slurm", failed=True)
    assert given == [([("ab", Resources())], "slurm")]
    found = seen(folder.path, capsys)
    assert found["runs"][0]["error"] == "why"
    with pytest.raises(ConfigError, match="a: no run of this sweep has this id; it is a prefix of 2 ids: ab, ac"):
        print_logs(folder.path, "a", follow=False)
    with pytest.raises(ConfigError, match=r"output\.log: not there yet"):
        print_logs(folder.path, "ab", follow=False)


@pytest.fixture
def two(tmp_path) -> SweepFolder:
    """A sweep of two frozen runs, ab and ac."""
    folder, config = SweepFolder(tmp_path / "s"), validate_config({})
    runs = [
        SweepRun(name, name, replace(config, run_dir=str(folder.path / name)), Resources()) for name in ("ab", "ac")
    ]
    folder.add_runs(runs)
    for run in runs:
        freeze_config(run.config)
    return folder


def test_runs_go_on_where_the_sweep_was_submitted(two, tmp_path, monkeypatch) -> None:
    (tmp_path / "home").mkdir()
    two.append_submission(Submission(0, "slurm", {"1": ["ab"]}, {"folder": str(tmp_path / "home")}))
    given: list[Path] = []
    monkeypatch.setattr("structlearn.jobs.commands.retry.submit_runs", lambda *_: given.append(Path.cwd()) or ["1"])
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.query_job_states", lambda _: {})
    retry_runs(two.path, None, failed=False)
    assert given == [tmp_path / "home"]
    assert Path.cwd() != given[0]


def test_a_run_whose_folder_is_gone_is_told(two, capsys) -> None:
    shutil.rmtree(two.run_dir("ac"))
    with pytest.raises(ConfigError, match=r"no configuration is left of 1 run \(ac\); submit the sweep's file again"):
        retry_runs(two.path, "debug", failed=False)
    assert read_attempts(two.run_dir("ab")) == []
    assert cancel_sweep(two.path, []) == 0


def test_what_one_cluster_refuses_to_end_others_do(two, monkeypatch) -> None:
    two.append_submission(Submission(0, "debug", {"debug-0": ["ab"]}))
    two.append_submission(Submission(0, "slurm", {"7": ["ac"]}))
    (two.run_dir("ab") / "status.json").write_text(json.dumps({"state": "running", "heartbeat": time.time()}))
    ended: list[str] = []
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.query_job_states", lambda _: {"7": "pending"})
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.cancel_jobs", ended.extend)
    with pytest.raises(RunError, match="stop that command with Ctrl-C"):
        cancel_sweep(two.path, [])
    assert ended == ["7"]


def test_what_a_cluster_took_before_it_refused_is_told(two, monkeypatch) -> None:
    class Full:
        def submit(self, jobs: Any, *_: Any) -> Any:
            yield ["7"]
            raise RunError("QOSMaxSubmitJobPerUserLimit")

    monkeypatch.setitem(BACKENDS, "slurm", Full())
    with pytest.raises(RunError, match=r"QOSMax\w+; 1 job already accepted"):
        submit_runs(two, [("ab", Resources()), ("ac", Resources())], "slurm")
    assert [each.jobs for each in two.submissions()] == [{"7": ["ab"]}]


def test_a_line_that_was_cut_off_costs_no_other(two) -> None:
    for number in range(2):
        two.append_submission(Submission(number, "slurm", {str(number): ["ab"]}))
        with (two.metadata / SUBMISSIONS_FILE).open("a") as file:
            file.write('{"time": 3, "clu')
    assert [each.time for each in two.submissions()] == [0, 1]


def test_runs_with_equal_needs_go_together() -> None:
    one, two = Resources(), Resources(ranks=2)
    assert group_by_resources([("a", one), ("b", two), ("c", Resources()), ("d", two)]) == [
        (one, ["a", "c"]),
        (two, ["b", "d"]),
    ]
