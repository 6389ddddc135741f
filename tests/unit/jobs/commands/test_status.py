"""``structlearn status``: the table of a sweep's runs."""

import io
import json
import os
import time
from collections import Counter
from dataclasses import replace

import h5py
import pytest
from rich.console import Console

from structlearn.hpc.run_folder import mark_starting, try_lock_folder
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.status_summary import MAX_MESSAGES, MAX_NAMED_RUNS, group_messages
from structlearn.jobs.commands.status_table import runs_table
from structlearn.jobs.sweep.state.run_states import RunStatus

RUNS = [
    RunStatus("1a2b3c4d5e6f", "exchange=persyn lr=0.01 model=lenet seed=0", "running", "7_0", 12, 300, 12345.6, 4000.0),
    RunStatus("2a2b3c4d5e6f", "exchange=gossip lr=0.01 model=lenet seed=0", "done", "7_1", 300, 300, accuracy=0.91234),
    RunStatus(
        "3a2b3c4d5e6f", "exchange=gossip lr=0.01 model=lenet seed=1", "failed", "7_2", error="no", starts=3, stops=2
    ),
]


def shown(what: object, width: int) -> list[str]:
    out = io.StringIO()
    Console(file=out, width=width, color_system=None).print(what)
    return out.getvalue().splitlines()


@pytest.mark.parametrize("width", [80, 120, 200])
def test_numbers_and_ids_are_whole_however_narrow_the_terminal(width) -> None:
    lines = shown(runs_table(RUNS, None, width), width)
    text = "\n".join(lines)
    for cell in ("1a2b3c4d5e6f", "running", "12/300", "12,346", "1:06:40", "91.23 %", "failed"):
        assert cell in text
    assert max(map(len, lines)) <= width
    assert (RUNS[0].label in text) == (width >= 120)
    assert "exchang" in text


def test_on_a_narrow_terminal_labels_go_on_in_the_next_line() -> None:
    long = replace(RUNS[0], label="penalties=l1(strength=0.001,factors=bayesian),l2(strength=0.001,factors=usual)")
    narrow = "".join(shown(runs_table([long], None, 80), 80))
    assert Counter(long.label) <= Counter(narrow)
    assert "…" not in narrow


def test_what_somebody_has_to_look_after_comes_first() -> None:
    found = [line.split()[0] for line in shown(runs_table(RUNS, 2, 120), 120) if line.strip()[:1].isdigit()]
    assert found == ["3a2b3c4d5e6f", "1a2b3c4d5e6f"]


def test_columns_without_a_value_are_left_out() -> None:
    head = shown(runs_table(RUNS[1:2], None, 120), 120)[1]
    assert "test" in head
    assert not {"left", "samples/s", "stops"} & set(head.split())


def test_what_is_said_of_many_runs_is_said_once() -> None:
    words = {f"run{number}": "out of memory" for number in range(MAX_NAMED_RUNS + 2)} | {"other": "a bad key"}
    assert shown(group_messages(words, "red"), 120)[:2] == [
        "run0, run1, run2 and 2 more: out of memory",
        "other: a bad key",
    ]
    many = {f"run{number}": f"error {number}" for number in range(MAX_MESSAGES + 5)}
    assert "and 5 others; --json has them all" in shown(group_messages(many, "red"), 120)


def test_a_run_that_failed_to_learn_is_told_apart_from_others_that_are_done(tmp_path, capsys) -> None:
    own = tmp_path / "sweep"
    own.mkdir()
    runs = {name: {"label": f"is {name}", "resources": {}} for name in "abc"}
    (own / "runs.json").write_text(json.dumps({"runs": runs}))
    for name, failed in {"a": {}, "b": {"failed": "chance"}, "c": {"ended_by": "diverged"}}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "status.json").write_text(json.dumps({"state": "done"} | failed))
        h5py.File(tmp_path / name / "record.h5", "w").close()
    assert print_status(tmp_path, everything=False, as_json=False) == 0
    text = " ".join(capsys.readouterr().out.split())
    assert "3 runs: 3 done, 2 of them failed to learn" in text
    assert "b is b at chance c is c diverged a is a done" in text
    assert print_status(tmp_path, everything=False, as_json=True) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["counts"], found["failed_to_learn"]) == ({"done": 3}, 2)
    assert [run["failed"] for run in found["runs"]] == ["", "chance", "diverged"]


@pytest.mark.parametrize(
    ("said", "told"),
    [
        ({"state": "done"}, "run: done"),
        ({"state": "done", "failed": "chance"}, "run: done, but it failed to learn"),
        ({"state": "stopped"}, "config.yaml --run_dir"),
    ],
)
def test_a_single_run_has_a_status_too(said, told, tmp_path, capsys) -> None:
    run_dir = tmp_path / "run"
    run_dir.mkdir()
    with pytest.raises(ConfigError, match="contains no sweep"):
        print_status(run_dir, everything=False, as_json=False)
    (run_dir / "config.yaml").write_text("epochs: 3")
    (run_dir / "status.json").write_text(json.dumps({"run_id": "1a2b", "epoch": 2, "epochs": 3} | said))
    assert print_status(run_dir, everything=False, as_json=False) == 0
    assert told in " ".join(capsys.readouterr().out.split())
    assert print_status(run_dir, everything=False, as_json=True) == 0
    (state,) = json.loads(capsys.readouterr().out)["runs"]
    assert (state["id"], state["kind"], state["epoch"]) == ("1a2b", said["state"], 2)


def test_a_run_that_has_not_trained_yet_is_starting_as_long_as_its_processes_live(tmp_path, capsys) -> None:
    def said() -> str:
        assert print_status(tmp_path, everything=False, as_json=False) == 0
        return capsys.readouterr().out.split(": ")[1].split()[0]

    with try_lock_folder(tmp_path):  # a single rank, which has not written the configuration yet
        assert said() == "starting"
    (tmp_path / "config.yaml").write_text("epochs: 3")
    with mark_starting(tmp_path):
        assert said() == "starting"
        assert print_status(tmp_path, everything=False, as_json=True) == 0
        (state,) = json.loads(capsys.readouterr().out)["runs"]
        assert (state["kind"], state["starting"]) == ("running", True)
    assert said() == "lost"
    (tmp_path / "status.json").write_text(json.dumps({"state": "stopped", "epoch": 2}))
    os.utime(tmp_path / "status.json", (1, 1))
    assert said() == "stopped"
    with mark_starting(tmp_path):
        assert said() == "starting"
        (tmp_path / "status.json").write_text(json.dumps({"state": "running", "heartbeat": 0}))
        assert said() == "running"  # a long step
    assert said() == "lost"


def test_runs_that_start_are_counted(tmp_path, capsys) -> None:
    (tmp_path / "sweep").mkdir()
    runs = {name: {"label": f"is {name}", "resources": {}} for name in "abc"}
    (tmp_path / "sweep" / "runs.json").write_text(json.dumps({"runs": runs}))
    for name in "ab":
        (tmp_path / name).mkdir()
    (tmp_path / "a" / "status.json").write_text(json.dumps({"state": "running", "heartbeat": time.time()}))
    with try_lock_folder(tmp_path / "b"):
        assert print_status(tmp_path, everything=False, as_json=False) == 0
    assert "3 runs: 1 starting, 1 new, 1 running" in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize(("silent_s", "kind"), [(-600, "running"), (30, "lost")])
def test_a_run_without_a_lock_is_lost_once_all_ranks_are_silent(silent_s, kind, tmp_path, capsys) -> None:
    (tmp_path / "config.yaml").write_text("epochs: 3")
    (tmp_path / "status.json").write_text(json.dumps({"state": "running", "heartbeat": time.time() - 30}))
    (tmp_path / "logs").mkdir()
    waiting = {"host": "a", "heartbeat": 0, "sample": {"time": time.time() - silent_s}}
    (tmp_path / "logs" / "rank-0001.json").write_text(json.dumps(waiting))
    print_status(tmp_path, everything=False, as_json=True)
    assert json.loads(capsys.readouterr().out)["runs"][0]["kind"] == kind


def test_the_error_of_a_price_is_written_out() -> None:
    run = replace(RUNS[1], accuracy=None, metrics={"test_rmse": 52834.2})
    assert "52,834" in "".join(shown(runs_table([run], None, 80), 80))


def test_final_runs_come_before_trials_and_a_failed_trial_keeps_its_row() -> None:
    trials = [RunStatus(f"trial{number}", "A", "done", failed="diverged", stage="tuning") for number in range(5)]
    runs = [*trials, RunStatus("trial9", "A", "failed", stage="tuning"), RunStatus("final", "A", "done", stage="final")]
    assert [line.split()[0] for line in shown(runs_table(runs, 3, 80), 80)[3:6]] == ["final", "trial9", "trial0"]


@pytest.mark.parametrize(
    ("loss", "text"), [(10.8312, "10.831"), (4.03, "4.030"), (0.9, "0.900"), (0.00123, "0.001230")]
)
def test_a_run_that_is_selected_by_its_loss_shows_its_test_loss(loss, text) -> None:
    run = replace(RUNS[1], monitor="valid_loss", metrics={"valid_loss": 1.0, "test_loss": loss})
    row = shown(runs_table([run], None, 80), 80)[3].split()
    assert row[-2:] == ["1.000", text]
