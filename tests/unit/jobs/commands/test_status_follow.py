"""``structlearn status --follow`` and ``logs``: what is shown, when it ends, and how often it reads and queries."""

import io
import json
import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from rich.cells import cell_len
from rich.console import Console

from structlearn.analysis import load
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.reporting.live_scores import live_scores
from structlearn.hpc.run_folder import read_status, try_lock_folder
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters import run_watcher
from structlearn.jobs.clusters.run_watcher import Snapshot
from structlearn.jobs.commands.logs import print_logs
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.status_follow import render_screen
from structlearn.jobs.commands.status_summary import crash_output
from structlearn.jobs.commands.status_table import BLOCK_LEVELS, draw_curve
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.training_runs import SweepRun
from structlearn.jobs.sweep.state import run_states
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import Submission, SweepFolder

SCORES = live_scores({"train_loss": [2.0, 1.0, 0.5, 0.25], "valid_accuracy": [0.2, 0.6, 0.8, 0.875]})
COMMAND = (sys.executable, "-m", "structlearn.jobs")


class Cluster:
    """A clock, and a SLURM with one job for each run of a sweep. `events` happen at their seconds."""

    def __init__(self, folder: SweepFolder, names: str) -> None:
        self.folder, self.now, self.events, self.queries, self.reads = folder, 0.0, {}, 0, Counter()
        self.jobs = {f"7_{name}": "pending" for name in names}
        folder.add_runs([SweepRun(name, f"lr={name}", Config(), Resources()) for name in names])
        folder.append_submission(Submission(0, "slurm", {f"7_{name}": [name] for name in names}))

    def report(self, run: str, state: str, job: str | None = "running", **more) -> None:
        self.folder.run_dir(run).mkdir(exist_ok=True)
        status = {"state": state, "epoch": 4, "epochs": 9, "heartbeat": time.time(), **SCORES, **more}
        (self.folder.run_dir(run) / "status.json").write_text(json.dumps(status))
        self.jobs = {name: each for name, each in (self.jobs | {f"7_{run}": job}).items() if each}

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        assert self.now < 4000
        for due in [each for each in self.events if each <= self.now]:
            self.events.pop(due)()

    def job_states(self, _names):
        self.queries += 1
        return self.jobs

    def read_status(self, run_dir: Path):
        self.reads[run_dir.name] += 1
        return read_status(run_dir)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    made = Cluster(SweepFolder(tmp_path / "s"), "abc")
    clock = type("Clock", (), {"monotonic": lambda: made.now, "sleep": made.sleep, "strftime": time.strftime})
    for name in ("commands.status_follow", "clusters.run_watcher"):
        monkeypatch.setattr(f"structlearn.jobs.{name}.time", clock)
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.query_job_states", made.job_states)
    monkeypatch.setattr("structlearn.jobs.clusters.slurm.query_pending_reasons", lambda _: {})
    monkeypatch.setattr(run_states, "read_status", made.read_status)
    return made


def follow(cluster, *, as_json=False):
    return print_status(cluster.folder.path, everything=False, as_json=as_json, follow=True)


def test_a_long_sweep_costs_few_queries_and_lines_and_finished_runs_are_not_read_again(cluster, capsys):
    cluster.report("a", "done", None)
    cluster.report("b", "failed", None, error="no")
    cluster.report("c", "running")
    cluster.events = {at: lambda at=at: cluster.report("c", "running", step=at, epoch=at) for at in range(5, 900, 5)}
    cluster.events[900] = lambda: cluster.report("c", "done", None)
    assert follow(cluster) == 0
    assert 900 <= cluster.now < 906
    assert cluster.queries <= 900 / run_watcher.SLURM_POLL_S + 2
    assert cluster.reads["a"] == 1
    assert cluster.reads["b"] <= 4
    assert cluster.reads["c"] > 400
    text = capsys.readouterr().out
    assert len(text.splitlines()) < 30
    assert "\x1b" not in text
    assert "3 runs: 1 failed, 2 done" in text


def test_it_waits_for_a_job_that_was_submitted_since_the_last_query(cluster, capsys):
    def resubmit():
        cluster.report("c", "stopped", None)
        cluster.folder.append_submission(Submission(1, "slurm", {"8": ["c"]}))
        cluster.jobs = {"8": "pending"}

    for name, state in {"a": "done", "b": "done", "c": "running"}.items():
        cluster.report(name, state, "running" if state == "running" else None)
    cluster.events = {5: resubmit, 100: lambda: cluster.report("c", "done", None)}
    assert follow(cluster, as_json=True) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["counts"] == {"done": 3}
    assert found["runs"][2]["latest"] == {"train_loss": 0.25, "valid_accuracy": 0.875}


def test_it_does_not_end_while_a_job_is_between_two_runs(cluster):
    for name in "abc":
        cluster.report(name, "done", "running" if name == "c" else None)

    def take_another():
        cluster.folder.add_runs([SweepRun("d", "d", Config(), Resources())])
        cluster.folder.append_submission(Submission(1, "slurm", {"7_c": ["d"]}))

    cluster.events = {20: take_another, 200: lambda: (cluster.report("d", "done", None), cluster.jobs.clear())}
    assert follow(cluster) == 0
    assert 200 <= cluster.now < 206


def test_a_scheduler_that_does_not_respond_is_waited_for_but_not_forever(cluster, capsys):
    for name in "abc":
        cluster.report(name, "stopped")
    cluster.jobs = None
    assert follow(cluster) == 0
    assert run_watcher.OUTAGE_TIMEOUT_S <= cluster.now < run_watcher.OUTAGE_TIMEOUT_S + 40
    assert capsys.readouterr().out.count("the scheduler does not respond") == 1


@pytest.mark.parametrize(("state", "jobs"), [("stopped", {}), ("done", None)], ids=["stopped", "done, in an outage"])
def test_watching_ends_at_once_if_no_run_can_be_requeued(cluster, state, jobs):
    for name in "abc":
        cluster.report(name, state, None)
    cluster.jobs = jobs
    snapshot = run_watcher.SweepWatcher(cluster.folder).poll()
    assert [each.kind for each in snapshot.states] == [state] * 3
    assert (snapshot.ended, snapshot.unreachable) == (True, jobs is None)


def test_ctrl_c_prints_the_last_table(cluster, capsys):
    for name in "bc":  # without it, advice on a purge would follow the table
        cluster.folder.run_dir(name).mkdir(exist_ok=True)
        (cluster.folder.run_dir(name) / "config.yaml").touch()
    cluster.report("a", "running")
    cluster.events = {3: lambda: signal.default_int_handler(signal.SIGINT, None)}
    assert follow(cluster) == 130
    assert [line.split()[2] for line in capsys.readouterr().out.splitlines()[-4:-1]] == [
        "running",
        "pending",
        "pending",
    ]


def test_the_folder_of_a_run_in_a_sweep_has_the_state_of_its_job(cluster, capfd):
    run_dir = cluster.folder.run_dir("a")
    cluster.report("a", "stopped", "pending")
    (run_dir / "config.yaml").touch()
    print_status(run_dir, everything=False, as_json=True)
    (state,) = json.loads(capfd.readouterr().out)["runs"]
    assert (state["kind"], state["label"]) == ("pending", "lr=a")
    (run_dir / "logs").mkdir()
    (run_dir / "logs" / "output.log").write_text("so far\n")
    assert print_logs(run_dir, follow=False) == 0
    assert capfd.readouterr().out == "so far\n"
    with pytest.raises(ConfigError, match="is a sweep of 3 runs; add the id of one, such as a"):
        print_logs(cluster.folder.path, follow=False)
    with pytest.raises(ConfigError, match="is the folder of a single run; leave the id out"):
        print_logs(run_dir, "a", follow=False)


def many_runs():
    kinds = ["failed"] * 30 + ["running"] * 5 + ["pending"] * 300 + ["done"] * 40
    return [
        RunStatus(
            f"{number:04x}89abcdef", f"lr=0.{number:06} dropout=0.25 名前=\x1b[2J[red]", kind,
            error="no" * (kind == "failed"),
            **({} if kind == "pending" else {"epoch": 4, "epochs": 300, "seconds_left": 4000.0, "stops": 1, **SCORES}),
        )
        for number, kind in enumerate(kinds)
    ]  # fmt: skip


def screen_lines(states, width, height, encoding="utf-8"):
    out = io.TextIOWrapper(io.BytesIO(), encoding)
    console = Console(file=out, width=width, height=height, color_system=None)
    console.print(render_screen(console, Path("s"), Snapshot(states, ended=False), {}, ""))
    return out.buffer.getvalue().decode().splitlines()


@pytest.mark.parametrize(("width", "height"), [(80, 24), (200, 60), (60, 16), (40, 10)])
def test_the_screen_is_never_too_wide_or_too_high(width, height):
    lines = screen_lines(many_runs(), width, height)
    assert len(lines) <= height
    assert max(map(cell_len, lines)) <= width
    assert "\x1b" not in "".join(lines)


def test_failures_and_waiting_runs_leave_room_for_those_that_train():
    text = "\n".join(screen_lines(many_runs(), 80, 24)[2:])
    assert (text.count("running"), text.count("pending")) == (5, 0)
    assert "failed" in text
    assert "[red]" in text
    assert "█▆▃▁" in text
    assert "0.250 " in text


@pytest.mark.parametrize(("width", "has_time_left"), [(78, False), (79, True)])
def test_the_time_left_gives_way_if_that_keeps_a_label_on_one_line(width, has_time_left):
    scores = live_scores({"train_loss": [0.9, 0.5541], "val_loss": [0.9, 0.6639]}, "val_loss")
    run = RunStatus("ee8a8cda4a17", "lr=0.003 dropout=0.2", "running", epoch=20, epochs=180, seconds_left=229, **scores)
    (row,) = [line for line in screen_lines([run], width, 24) if run.label in line]  # another line has the time of day
    assert ("3:49" in row) == has_time_left


def test_an_ascii_terminal_gets_ascii_curves():
    states = [replace(state, label="lr=1") for state in many_runs()]
    assert "^=-_" in "\n".join(screen_lines(states, 80, 24, "ascii"))


@pytest.mark.parametrize(
    ("values", "drawn"),
    [
        ([], ""),
        ([3.0, 3.0], "▄▄"),
        ([0.0, 7.0, None], "▁█!"),
        ([0, 2, 2, 4, 7, 9, 8, 8], "▁▃██"),
        ([-1e308, 1e308], "▄▄"),
    ],
)
def test_a_curve_spans_its_own_range(values, drawn):
    assert draw_curve(values, 4, BLOCK_LEVELS) == drawn


def test_the_last_lines_of_a_crash_are_shown_once_as_plain_text():
    lines = ("10%\r100% \x1b[31mdone\x1b[0m", "\x1b]0;title\x07KeyError: '[bold]'\x08")
    runs = [RunStatus(name, "", "failed", error="KeyError", last_lines=lines) for name in "ab"]
    assert crash_output(runs).plain == "the last output of a:\n    100% done\n    KeyError: '[bold]' \n"


def read_until(descriptor, wanted):
    text, deadline = b"", time.monotonic() + 120
    while wanted not in text:
        assert time.monotonic() < deadline, text
        if select.select([descriptor], [], [], 1)[0]:
            text += os.read(descriptor, 1 << 16)
    return text


@pytest.fixture
def running(tmp_path):
    """The folder of a single run that trains as long as the test lasts."""
    (tmp_path / "config.yaml").touch()
    with try_lock_folder(tmp_path):
        (tmp_path / "status.json").write_text(json.dumps({"state": "running", "epoch": 4, "epochs": 9} | SCORES))
        yield tmp_path


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_a_signal_leaves_the_terminal_as_it_was(running, cold, number, code):
    ours, theirs = pty.openpty()
    env = cold | {"TERM": "xterm", "LC_ALL": "C", "COLUMNS": "80", "LINES": "24"}
    with subprocess.Popen([*COMMAND, "status", "-f", running], stdout=theirs, env=env) as child:
        try:
            assert read_until(ours, b"Ctrl-C").isascii()
            child.send_signal(number)
            assert b"\x1b[?25h" in read_until(ours, b"\x1b[?1049l")  # the cursor, and the normal screen
            assert child.wait(60) == code
        finally:
            child.kill()
            os.close(ours)
            os.close(theirs)


@pytest.mark.parametrize("command", ["status", "logs"])
def test_following_ends_when_nobody_reads(running, environment, command):
    with subprocess.Popen([*COMMAND, command, "-f", running], stdout=subprocess.PIPE, env=environment) as child:
        try:
            child.stdout.close()
            assert child.wait(120) in {0, 130}
        finally:
            child.kill()


def test_a_resumed_run_has_its_whole_log_and_the_curves_of_its_record(train, tmp_path, capfd):
    for epochs in ("2", "4"):
        assert train("--run_dir", "run", "--epochs", epochs, "--progress", "none").returncode == 0
    status, epochs = read_status(tmp_path / "run"), load(tmp_path / "run").epochs
    assert list(status["latest"]) == ["train_loss", "valid_accuracy"]
    for name, curve in status["curves"].items():
        assert curve == pytest.approx(epochs[name].tolist(), rel=1e-4)
        assert status["latest"][name] == epochs[name].iloc[-1]
    assert print_logs(tmp_path / "run", follow=True) == 0
    lines = [line.split()[:2] for line in capfd.readouterr().out.splitlines()]
    assert [position for word, position in filter(None, lines) if word == "epoch"] == ["1/2", "2/2", "3/4", "4/4"]
    assert lines.count(["state", "done"]) == 2


def test_under_halving_it_ends_after_the_last_rung_and_each_line_is_logged_once(environment, tmp_path):
    sweep = "run_dir: s\nepochs: 2\noptimizer: {name: sgd}\n"
    sweep += "sweep: {grid: {optimizer.lr: [0.001, 0.1]}, halving: {factor: 2}}"
    (tmp_path / "sweep.yaml").write_text(sweep)

    def run(*words):
        return subprocess.check_output([*COMMAND, *words], cwd=tmp_path, env=environment, text=True, timeout=300)

    run("submit", "sweep.yaml", "--cluster", "local")
    runs = json.loads(run("status", "s", "--follow", "--json"))["runs"]
    assert [(each["kind"], len(each["curves"]["train_loss"])) for each in runs] == [("paused", 1), ("done", 2)]
    assert run("logs", f"s/{runs[1]['id']}").count("epoch 2/2") == 1


@pytest.mark.parametrize(
    ("status", "cell", "epoch_steps"),
    [
        ({"epoch": 0, "step": 120, "steps_planned": 45_000}, "120/5000", [120, 5000]),
        ({"epoch": 4, "step": 20_120, "steps_planned": 45_000}, "120/5000", [120, 5000]),
        ({"epoch": 4, "step": 25_003, "steps_planned": 45_000}, "5000/5000", [5000, 5000]),
        ({"epoch": 4, "step": 20_120, "steps_planned": 45_000, "total_steps": 45_000}, "20120/45000", None),
        ({"epoch": 4, "step": 20_120}, "20120", None),  # a script
        ({"epoch": 9, "step": 45_000, "steps_planned": 45_000}, None, None),
        ({"epoch": 4, "step": 20_120, "steps_planned": 45_000, "doing": "starting"}, None, None),
    ],
)
def test_a_running_run_shows_its_step_within_the_epoch(cluster, status, cell, epoch_steps) -> None:
    cluster.report("a", "running", **status)
    states = run_states.read_run_states(cluster.folder, cluster.jobs)
    console = Console(file=io.StringIO(), width=80, height=24)
    console.print(render_screen(console, Path("s"), Snapshot(states, ended=False), {}, ""))
    words = console.file.getvalue().split()
    assert cell in words if cell else "step" not in words
    shown = json.loads(json.dumps(asdict(states[0])))
    assert (shown["step"], shown["epoch_steps"]) == (status["step"], epoch_steps)
