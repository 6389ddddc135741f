"""``structlearn.train`` gives the same run as the command line."""

import json
import signal
import subprocess
import sys
from pathlib import Path, PurePosixPath

import numpy as np
import pytest

import structlearn
from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.run_folder import RECORD_FILE, STATUS_FILE, read_status, write_final_status
from structlearn.jobs.ranks import python_api
from tests.support import identical

pytestmark = pytest.mark.device

SMALL = {
    "run_dir": "run",
    "epochs": 2,
    "data": {"name": "digits", "train_size": 64},
    "model": {"widths": [8]},
    "optimizer": {"name": "sgd"},
}
MINE = """
from torch import nn


def build(input_shape, outputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, outputs))
"""
SCRIPT = """
import sys

import structlearn

for _ in range(2):
    try:
        print("ended:", structlearn.train(sys.argv[1], ranks=int(sys.argv[2]), progress="plain")["state"])
    except KeyboardInterrupt as stop:
        print("interrupted:", stop)
"""
"""A script without a word on __main__; after a Ctrl-C it goes on."""
LONG = """
epochs: 12
optimizer: {name: sgd}
data: {name: digits, train_size: 64}
model: {name: "mine:build"}
checkpoint: {every_epochs: 100}
"""


@pytest.fixture(autouse=True)
def _alone(monkeypatch, tmp_path):
    for variable in ("PMI_SIZE", "PMI_RANK", "OMPI_COMM_WORLD_SIZE", "SLURM_NTASKS", "SLURM_PROCID"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def started(environment, tmp_path):
    """Start the script in a folder that is not its own, and wait until its run trains."""
    home = tmp_path / "home"
    home.mkdir()
    (home / "mine.py").write_text(MINE)
    (home / "start.py").write_text(SCRIPT)
    (tmp_path / "mine.py").write_text("raise AssertionError('the wrong folder')")
    (tmp_path / "run.yaml").write_text(LONG)

    def start(ranks):
        line = [sys.executable, "home/start.py", "run.yaml", str(ranks)]
        process = subprocess.Popen(line, cwd=tmp_path, env=environment, text=True, stdout=subprocess.PIPE)
        for said in process.stdout:
            if said.startswith("epoch 1/"):
                return process
        raise AssertionError(f"the script has ended with {process.wait()}")

    return start


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.parallel)])
def test_an_interrupted_script_goes_on_to_what_the_command_gives(ranks, started, train, tmp_path) -> None:
    process = started(ranks)
    process.send_signal(signal.SIGINT)
    said = process.communicate(timeout=300)[0]
    assert "interrupted: the run in runs/example has stopped; make the same call again to resume" in said
    assert said.splitlines()[-1] == "ended: done"
    (tmp_path / "mine.py").write_text(MINE)
    done = train("run.yaml", "--run_dir", "whole", "--ranks", str(ranks), "--progress", "none")
    assert done.returncode == 0, done.stderr
    assert identical.differences(tmp_path / "runs" / "example", tmp_path / "whole") == []


@pytest.mark.slow
def test_a_run_whose_script_is_killed_stops_at_a_checkpoint(started, tmp_path) -> None:
    process = started(1)
    process.kill()
    process.communicate(timeout=300)  # until the run has closed its output, too
    assert read_status(tmp_path / "runs" / "example")["state"] == "stopped"


@pytest.mark.slow
def test_a_notebook_gets_what_the_run_says_and_its_summary(capsys) -> None:
    """As pytest, a notebook has an output of its own, of which other processes know nothing."""
    summary = structlearn.train(SMALL, seed=np.int64(3), run_dir=Path("mine"), **{"model.widths": (9,)})
    said = capsys.readouterr()
    assert "epoch 2/2" in said.out
    assert said.err == ""
    assert (summary["state"], summary["epochs"], summary["steps"]) == ("done", 2, 4)
    assert (summary["run_dir"], summary["record"]) == ("mine", "mine/record.h5")
    assert json.loads(Path("mine", STATUS_FILE).read_text())["test_accuracy"] == summary["test_accuracy"] > 0
    assert load_frozen_config(Path("mine")) == validate_config(
        SMALL | {"seed": 3, "run_dir": "mine", "model": {"widths": [9]}}
    )
    pytest.importorskip("pandas")
    from structlearn import analysis

    assert analysis.load(summary["run_dir"]).runs["state"].tolist() == ["done"]


@pytest.mark.slow
def test_what_a_rank_finds_wrong_is_raised_here(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "odd.py").write_text("def build(input_shape, outputs):\n    raise ValueError('too odd')\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(structlearn.ConfigError, match=r"^model.name: odd:build failed .* too odd \(odd.py, line 2"):
        structlearn.train(SMALL, model={"name": "odd:build"})
    assert "Traceback" not in capsys.readouterr().out


# --- before anything is started ------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "keys", "message"),
    [
        (SMALL, {"epochs": 0}, "epochs: "),
        (SMALL, {"ranks": 0}, "ranks: got 0; give 1 or more"),
        (SMALL, {"ranks": True}, "ranks: got True"),
        (SMALL, {"progress": "loud"}, "progress: got 'loud'; give one of auto, bar, plain, none"),
        ([SMALL], {}, "got list, but a configuration is a dict, or the path of a YAML file"),
        ("nowhere.yaml", {}, "nowhere.yaml: cannot be read"),
        (SMALL, {"model": {"name": "nowhere:build"}}, "model.name: no module 'nowhere'"),
    ],
)
def test_a_mistake_is_one_clear_error(given, keys, message, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(python_api, "_run_and_stream", None)
    with pytest.raises(structlearn.ConfigError) as error:
        structlearn.train(given, **keys)
    assert str(error.value).startswith(message)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"PMI_SIZE": "2", "PMI_RANK": "0"}, "one of 2 that a launcher has started"),
        ({"STRUCTLEARN_RANKS": "1"}, "called by a rank of a run"),
    ],
)
def test_a_rank_starts_no_ranks(variables, words, monkeypatch) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(structlearn.ConfigError, match=words):
        structlearn.train(SMALL)


def test_python_values_are_taken_as_a_file_has_them() -> None:
    given = {"run_dir": PurePosixPath("a/b"), "model": {"name": validate_config, "widths": np.array([3, 4])}}
    assert python_api._config_values(given, {"data": {"batch_size": np.int64(8)}, "model.hidden": (1,)}) == {
        "run_dir": "a/b",
        "model": {"name": "structlearn.hpc.config.loading:validate_config", "widths": [3, 4], "hidden": [1]},
        "data": {"batch_size": 8},
    }
    assert list(given["model"]) == ["name", "widths"]


def test_a_function_of_the_script_itself_is_refused() -> None:
    namespace = {"__name__": "__main__"}
    exec("def build(): ...", namespace)
    with pytest.raises(structlearn.ConfigError, match="build is defined in this script or notebook"):
        structlearn.train(SMALL, model={"name": namespace["build"]})


def test_a_run_that_is_over_keeps_its_configuration(monkeypatch) -> None:
    """It has no checkpoint any more from which it could make more epochs."""
    monkeypatch.setattr(python_api, "_run_and_stream", lambda *_: (0, 0, ""))
    structlearn.train(SMALL)
    write_final_status(Path("run"), "done", "", 0)
    Path("run", RECORD_FILE).touch()
    assert structlearn.train(SMALL, epochs=5)["state"] == "done"
    assert load_frozen_config(Path("run")).epochs == 2


def test_the_second_interrupt_ends_at_once(monkeypatch) -> None:
    monkeypatch.setattr(python_api, "_run_and_stream", lambda *_: (-signal.SIGKILL, 2, ""))
    with pytest.raises(KeyboardInterrupt, match="has ended at once; make the same call again to start over"):
        structlearn.train(SMALL)


def test_a_run_that_says_nothing_is_an_error_all_the_same(monkeypatch) -> None:
    monkeypatch.setattr(python_api, "_run_and_stream", lambda *_: (-signal.SIGKILL, 0, ""))
    with pytest.raises(
        structlearn.RunError, match="run: the run has ended with exit code -9, without an error message"
    ):
        structlearn.train(SMALL)


def test_what_structlearn_offers_is_listed_and_there() -> None:
    assert set(structlearn.__all__) <= set(dir(structlearn))
    for name in structlearn.__all__:
        assert getattr(structlearn, name).__doc__


@pytest.mark.parametrize("options", [{"train": False}, {"train": ["a.csv"]}, {"labels": [0, 1]}, {"test": 0.5}])
def test_options_of_a_data_function_are_not_taken_for_samples(options) -> None:
    assert python_api._config_values(None, {"data": options}) == {"data": options}
