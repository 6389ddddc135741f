"""``--cluster debug`` shows the plan, a line for each run, and each warning once. The logs keep everything."""

import array
import os
import pty
import re
import signal
import sys
import time
from pathlib import Path

import pytest

from structlearn.hpc.run_folder import LOGS_DIR, OUTPUT_LOG, read_status
from structlearn.hpc.run_warnings import save_warnings
from structlearn.jobs.clusters import backends, debug_output
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

LANGUAGE_MODELS = """
run_dir: runs
tokens: 128
data: {name: tokens, root: text_train_*.bin, vocab_size: 32, length: 8, batch_size: 8}
model: {name: llama, embedding: 8, layers: 1, heads: 1}
evaluation: {samples: 8}
sweep:
  seeds: 1
  tuning: {proxy: {tokens: 64}}
  variants:
    Mine: {optimizer: {name: sgd}, tune: {optimizer.lr: [0.01, 0.1]}}
"""


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def submit(text="run_dir: runs\nsteps: 1\nsweep: {seeds: 2}\n"):
    Path("sweep.yaml").write_text(text)
    return submit_sweep(Path("sweep.yaml"), [], "debug", dry_run=False, as_json=False)


def read_log(run):
    return Path("runs", run, LOGS_DIR, OUTPUT_LOG).read_text()


@pytest.fixture
def train_as(monkeypatch):
    """Replace each training by a function of the run's folder."""

    def replace(function):
        def run_once(run_dir, *_):
            function(run_dir)
            (run_dir / "status.json").write_text('{"state": "done"}')
            return 0

        monkeypatch.setattr(backends, "run_once", run_once)
        monkeypatch.setattr(debug_output, "POLL_S", 0.01)

    return replace


def test_a_study_of_language_models_shows_its_plan_and_a_line_for_each_run(capsys, monkeypatch):
    for name in ("train_1", "val_0", "test_0"):
        Path(f"text_{name}.bin").write_bytes(array.array("H", [(i * i + len(name)) % 31 for i in range(900)]).tobytes())
    assert submit(LANGUAGE_MODELS) == 0
    out, err = capsys.readouterr()
    lines, runs = out.splitlines(), SweepFolder(Path("runs")).runs()
    assert lines[:2] == [
        "runs: 3 runs",
        "tuning: 2 runs to choose 1 winner; final: 1 run, which will follow the trials",
    ]
    assert [line.split()[0] for line in lines[3:6]] == [run[:6] for run in runs]
    assert lines[6].startswith("runs: 3 runs: 3 done")
    first, _, final = runs
    scores = {name: f"{read_status(Path('runs', final))[name]:.3f}" for name in ("valid_loss", "test_loss")}
    assert re.search(r"Mine lr=0.01 .*tokens=64 \(trial\): .*, valid_loss \d\.\d{3}$", lines[3])
    assert re.search(rf"Mine lr=.*: .*, valid_loss {scores['valid_loss']}, test_loss {scores['test_loss']}$", lines[5])
    assert err.count("text_val_0.bin") == 1
    assert [read_log(run).count("text_val_0.bin") for run in runs] == [1, 1, 1]
    assert "step 1/1" in read_log(first)

    monkeypatch.setenv("COLUMNS", "80")
    print_status(Path("runs"), everything=False, as_json=False)
    table = capsys.readouterr().out
    assert table.index(final) < table.index(first)
    assert scores["test_loss"] in table
    assert "%" not in table


def test_the_log_keeps_what_is_written_in_any_way_and_each_warning_is_shown_once(train_as, capfd):
    def train(run_dir):
        print("a line of Python")
        os.write(1, b"a line of C\n")
        os.write(2, b"lib.py:3: UserWarning: this is slow\n")
        print(f"structlearn: it begins like {run_dir.name}", file=sys.stderr)
        save_warnings(run_dir, [f"{time.time()} % of the samples repeat"], "run")

    train_as(train)
    assert submit() == 0
    out, err = capfd.readouterr()
    assert "a line of" not in out + err
    assert [err.count(words) for words in ("this is slow", "it begins like", "the samples repeat")] == [1, 1, 1]
    assert out.count("1 warning") == 2
    for run in SweepFolder(Path("runs")).runs():
        assert all(words in read_log(run) for words in ("of Python", "of C", "this is slow", "it begins like"))


def test_a_script_gets_one_line_and_a_crash_shows_its_last_ones(capfd):
    Path("script").write_text('echo "chatter $1"; [ "$1" != bad ] || { echo "ValueError: the cause"; exit 3; }')
    assert submit("run_dir: runs\ncommand: sh script {x}\nsweep: {grid: {x: [good, bad]}}\n") == 1
    out, err = capfd.readouterr()
    good, bad = SweepFolder(Path("runs")).runs()
    assert re.search(rf"\n{good[:6]}  x=good: done .*\n{bad[:6]}  x=bad: failed .*\n", out)
    assert "chatter good" in read_log(good)
    assert good[:6] not in err
    assert "    chatter bad\n    ValueError: the cause\n" in err


@pytest.mark.parametrize(
    ("written", "status", "expected"),
    [
        ("", '"step": 7, "total_steps": 90, "latest": {"valid_loss": 10.8312}', "step 7/90, valid_loss 10.831\r"),
        ("old bar\r 40%|####", '"step": 0', "40%|####\r"),
        ("-> x = 1\n(Pdb) ", '"step": 0', "-> x = 1\r\n(Pdb) "),
    ],
    ids=["steps", "own bar", "debugger"],
)
def test_a_terminal_shows_the_current_run_before_it_ends(written, status, expected, train_as, monkeypatch):
    screen, device = pty.openpty()
    os.set_blocking(screen, False)

    def train(run_dir):
        (run_dir / "status.json").write_text(f'{{"state": "running", "heartbeat": {time.time()}, {status}}}')
        os.write(1, written.encode())
        shown, deadline = b"", time.monotonic() + 60
        while expected.encode() not in shown:
            assert time.monotonic() < deadline, shown
            try:
                shown += os.read(screen, 1 << 16)
            except BlockingIOError:
                time.sleep(0.01)

    train_as(train)
    with os.fdopen(screen), os.fdopen(device, "w") as out, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", out)
        patch.setenv("TERM", "xterm")
        assert submit("run_dir: runs\nsteps: 1\nsweep: {seeds: 1}\n") == 0


def test_a_signal_also_skips_the_runs_with_other_resources(train_as):
    trained = []

    def train(run_dir):
        trained.append(run_dir)
        signal.raise_signal(signal.SIGINT)

    train_as(train)
    assert submit("run_dir: runs\nsteps: 1\nsweep: {grid: {resources.ranks: [1, 2]}}\n") == 1
    assert len(trained) == 1
