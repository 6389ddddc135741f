"""A run forked from the fork server equals one in a new process. Queues, slots and signals: test_local.py."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from devices import ON_CUDA

from structlearn.jobs.ranks import fork_server
from structlearn.jobs.sweep.state.attempts import read_attempts
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.identical import differences

pytestmark = [pytest.mark.device, pytest.mark.skipif(sys.platform != "linux", reason="a worker needs Linux")]

MODEL = """
import atexit, json, os, sys, torch
log = open(f"{os.getpid()}.note", "w")  # never closed
atexit.register(log.write, json.dumps([sys.orig_argv[3], hasattr(torch, "spoilt"), torch.get_num_threads()]))
torch.spoilt = True
def build(input_shape, outputs):
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Dropout(), torch.nn.Linear(64, outputs))
"""
STARTS = """
import os, sys, library
from structlearn.jobs.ranks import fork_server
fork_server.set_up_process = lambda *_, **__: None
{before}
fork_server.preload_torch(1)
{after}
with open("said", "wb") as file:
    child = fork_server.start_process([sys.executable, "-m", "structlearn.jobs", "--nonsense"], None, file, bound=True)
print(type(child).__name__, child.wait(120))
"""


@pytest.mark.slow
def test_runs_of_a_worker_have_the_same_bits_and_nothing_of_each_other(cold, train, tmp_path):
    (tmp_path / "mine.py").write_text(MODEL)
    (tmp_path / "sweep.yaml").write_text(
        "{run_dir: s, epochs: 2, optimizer: {name: sgd}, model: {name: 'mine:build'}, sweep: {seeds: [1, 2, 3]}, "
        f"resources: {{pack: 2, gpus_per_rank: {int(ON_CUDA)}}}}}"
    )
    env = cold | {"STRUCTLEARN_LOCAL": str(tmp_path / "tokens"), "OMP_NUM_THREADS": "2"}
    line = [sys.executable, "-m", "structlearn.jobs", "submit", "sweep.yaml", "--cluster", "local"]
    subprocess.run(line, cwd=tmp_path, env=env, check=True)
    folder, until = SweepFolder(tmp_path / "s"), time.monotonic() + 360
    run_dirs = [folder.run_dir(run) for run in folder.runs()]
    while not all(map(read_attempts, run_dirs)):
        assert time.monotonic() < until
        time.sleep(0.1)
    assert [(each.how, each.code) for run_dir in run_dirs for each in read_attempts(run_dir)] == [("done", 0)] * 3
    notes = [json.loads(path.read_text()) for path in tmp_path.glob("*.note")]
    of_runs = [note for note in notes if "structlearn-check-" not in note[0]]  # submit imports the module, too
    assert of_runs == [["queue", False, 1]] * 3
    for run_dir in run_dirs:
        assert train(str(run_dir / "config.yaml"), "--run_dir", run_dir.name).returncode == 0
        assert not differences(run_dir, tmp_path / run_dir.name)


@pytest.mark.parametrize(
    ("before", "after", "kind"),
    [
        ("", "", "ForkedProcess"),
        ("", "os.utime('library.py', (0, 0))", "Popen"),
        ("fork_server.set_up_process = lambda *_, **__: __import__('absent')", "", "Popen"),
        ("fork_server._GPU_DEVICE_FILES, driver = ('/dev/zero',), open('/dev/zero')", "", "Popen"),
    ],
    ids=["as a rule", "code has changed", "torch is broken", "a driver is open"],
)
def test_a_command_starts_anew_where_a_fork_would_be_wrong(before, after, kind, cold, tmp_path):
    (tmp_path / "library.py").touch()
    program = STARTS.format(before=before, after=after)
    said = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=cold, text=True)
    assert said.splitlines()[-1] == f"{kind} 2"
    assert "--nonsense" in (tmp_path / "said").read_text()


def test_a_forked_command_has_only_the_environment_that_it_is_given(tmp_path, monkeypatch):
    def report_environment(_):
        os.write(1, json.dumps(sorted(os.environ)).encode())
        os._exit(0)

    monkeypatch.setenv("OF_THE_SERVER", "1")
    monkeypatch.setattr(fork_server, "_module_mtimes", {__file__: Path(__file__).stat().st_mtime_ns})
    monkeypatch.setattr(fork_server, "_run_module", report_environment)
    with (tmp_path / "said").open("wb") as file:
        child = fork_server.start_process([sys.executable, "-m", "structlearn.jobs"], {"OWN": "1"}, file, bound=True)
    assert child.wait(60) == 0
    assert json.loads((tmp_path / "said").read_text()) == ["OWN"]
