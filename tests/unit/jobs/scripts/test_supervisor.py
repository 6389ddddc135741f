"""Sweeps of real scripts on this machine. They start cold: a warm start is no descendant of its guard."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import h5py
import psutil
import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.files.hardware_names import describe_node
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.script.joined_rows import EPOCHS_GUESSED, TIME_OVERSTATED
from structlearn.hpc.script.protocol import begin_attempt
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.clusters.launchers import launcher_of
from structlearn.jobs.clusters.local_slots import FOLDER_VARIABLE
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.rank_variables import reserve_master_address
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

WITH_CHILDREN = """
sh -c 'trap "" TERM; exec sleep 300' & echo $! >> pids
(setsid sleep 300 & echo $! >> pids)
echo $$ >> pids
touch ready-$RANK
[ -e finish ] || sleep 300
"""


@pytest.fixture
def write(tmp_path, monkeypatch, cold):
    """Write a script and its sweep file into the current directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", cold["PYTHONPATH"])
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "slots"))

    def files(script, command="sh script", **keys):
        Path("script").write_text(script)
        Path("sweep.yaml").write_text(
            yaml_io.dump_yaml({"run_dir": str(tmp_path / "runs"), "command": command, **keys})
        )
        return SweepFolder(tmp_path / "runs")

    yield files
    for process in survivors(tmp_path):
        process.kill()


def submit(cluster="debug", *overrides):
    return submit_sweep(Path("sweep.yaml"), overrides, cluster, dry_run=False, as_json=False)


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def survivors(folder):
    found = []
    for pid in (folder / "pids").read_text().split() if (folder / "pids").exists() else ():
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(int(pid))
            found += [process] if process.status() != psutil.STATUS_ZOMBIE and process.cwd() == str(folder) else []
    return found


def start_supervisor():
    (run,) = load_sweep(Path("sweep.yaml")).runs
    run.freeze()
    run_dir = Path(run.config["run_dir"])
    process = subprocess.Popen(launcher_of(run_dir).local_command(run_dir, run.resources))
    until(lambda: len(list(Path().glob("ready-*"))) == run.resources.ranks)
    return process, run_dir


def test_a_grid_runs_once_and_a_crash_shows_its_lines(write, capsys):
    script = 'printf "%s\\n" "$1" >> seen; [ "$1" != bad ] || { echo first; echo "the cause" >&2; exit 2; }'
    text = "a 'b' $(touch injected)"
    folder = write(script, "sh script {x}", epochs=4, sweep={"grid": {"x": [text, "bad"]}})
    assert submit() == 1
    good, bad = query_run_states(folder)
    assert (good.kind, good.epoch, bad.kind, bad.last_lines) == ("done", 4, "failed", ("first", "the cause"))
    assert bad.error == "the script exited with code 2: the cause"
    assert "the cause" in (folder.run_dir(bad.id) / "logs" / "output.log").read_text()
    Path("script").write_text("exit 0")
    assert submit() == 1
    assert "the code of script has changed" in capsys.readouterr().err
    assert Path("seen").read_text().splitlines() == [text, "bad"]
    assert not Path("injected").exists()
    assert (retry_runs(folder.path, None, failed=True), collect_sweep(folder.path, None, as_json=True)) == (0, 0)


def test_cancel_leaves_no_process_and_retry_works_from_elsewhere(write, tmp_path, monkeypatch):
    folder = write(WITH_CHILDREN, resources={"signal_s": 1})
    submit("local")
    until(Path("ready-0").exists)
    assert len(survivors(tmp_path)) == 3
    cancel_sweep(folder.path, [])
    until(lambda: query_run_states(folder)[0].kind == "stopped")
    assert survivors(tmp_path) == []
    Path("finish").touch()
    monkeypatch.chdir(folder.path)
    retry_runs(folder.path, None, failed=False)
    until(lambda: query_run_states(folder)[0].kind == "done")
    assert survivors(tmp_path) == []


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_killed_supervisor_leaves_no_process(write, tmp_path, ranks):
    write(WITH_CHILDREN, resources={"ranks": ranks})
    process, _ = start_supervisor()
    below = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    process.wait()
    Path("pids").write_text(" ".join(str(each.pid) for each in below))
    assert len(below) >= 4 * ranks
    until(lambda: not survivors(tmp_path))


@pytest.mark.parametrize(
    "status",
    [
        {"attempt_seconds": 1000.0, "started": 0.0, "heartbeat": 9e6, "error": "lost"},
        {"started": 0.0, "heartbeat": 1e3, "resumes": False},
    ],
    ids=["killed", "0.4.0"],
)
def test_the_next_supervisor_counts_the_time_and_the_node_of_an_attempt_without_an_end(write, status):
    folder = write("exit 0")
    (run,) = load_sweep(Path("sweep.yaml")).runs
    run.freeze()
    run_dir = Path(run.config["run_dir"])
    begin_attempt(run_dir)
    (run_dir / "status.json").write_text(json.dumps({"state": "stopped", **status}))
    with h5py.File(run_dir / "record.h5", "w") as record:
        record.attrs["versions"] = json.dumps({"hardware": "a node with CPU Older"})
    subprocess.run(launcher_of(run_dir).local_command(run_dir, run.resources), check=True, timeout=120)
    with h5py.File(folder.run_dir(run.id) / "record.h5") as record:
        assert 1000 < record.attrs["seconds"] < 2000
        assert set(json.loads(record.attrs["devices"])) == {"a node with CPU Older", describe_node()}


def test_a_script_that_resumes_by_itself_keeps_its_rows_and_its_status_says_what_was_assumed(write):
    script = """
import pathlib, sys, structlearn
saved = pathlib.Path("saved")
structlearn.job().log(score=2 if saved.exists() else 1, samples=16 if saved.exists() else 8)
sys.exit(0 if saved.exists() else saved.touch() or 75)
"""
    folder = write(script, "python script")
    assert submit() == 0
    (state,) = query_run_states(folder)
    assert (state.warnings, state.notes) == ((EPOCHS_GUESSED, TIME_OVERSTATED), ())
    assert json.loads((folder.run_dir(state.id) / "warnings.json").read_text())["notes"] == list(state.warnings)
    with h5py.File(folder.run_dir(state.id) / "record.h5") as record:
        assert [record[f"epochs/{name}"][()].tolist() for name in ("score", "samples")] == [[1, 2], [8, 16]]


def test_code_0_after_sigterm_is_a_stop_and_the_warning_signal_does_no_harm(write):
    write("trap 'touch saved; exit 0' TERM; kill -USR2 $$; touch ready-0; while :; do sleep 1; done")
    process, run_dir = start_supervisor()
    process.send_signal(signal.SIGUSR2)
    assert (process.wait(120), read_status(run_dir)["state"], Path("saved").exists()) == (75, "stopped", True)


def test_code_75_starts_the_script_again(write):
    folder = write("[ -e again ] || { touch again; exit 75; }")
    submit("local")
    until(lambda: (state := query_run_states(folder)[0]).kind == "done" and (state.starts, state.stops) == (2, 1))


@pytest.mark.parametrize("launcher", ["mpiexec", pytest.param("torchrun", marks=pytest.mark.slow)])
def test_ranks_know_their_place_and_the_first_crash_ends_all(write, launcher):
    script = """
    echo "$LOCAL_RANK $WORLD_SIZE $MASTER_ADDR:$MASTER_PORT" > new-$RANK; mv new-$RANK place-$RANK
    [ $RANK = 1 ] || sleep 300
    until [ -e place-0 ]; do sleep 0.1; done; echo broken; exit 7
    """
    folder = write(script, launcher=launcher, resources={"ranks": 2})
    assert submit() == 1
    first, second = (Path(f"place-{rank}").read_text().split() for rank in range(2))
    assert (first[:2], second[:2], first[2]) == (["0", "2"], ["1", "2"], second[2])
    (state,) = query_run_states(folder)
    assert (state.error, state.last_lines) == ("rank 1 of the script exited with code 7: broken", ("broken",))


def test_the_ranks_of_an_mpi_program_find_each_other(write):
    write("from mpi4py import MPI\nassert MPI.COMM_WORLD.allreduce(1) == 2", "python script", resources={"ranks": 2})
    assert submit() == 0


def test_a_port_is_reserved_for_one_run(monkeypatch):
    monkeypatch.setattr("random.SystemRandom.sample", lambda _, ports, count: ports[:count])
    with reserve_master_address(1) as first, reserve_master_address(1) as second:
        assert first["MASTER_PORT"] != second["MASTER_PORT"]


@pytest.mark.slow
def test_halving_by_any_name_without_a_length(write):
    script = "import sys, structlearn\nfor n in range(4): structlearn.job().log({'a/b': int(sys.argv[1]) + n}, epoch=n)"
    halving = {"metric": "a/b", "mode": "min", "factor": 2, "from_epochs": 2}
    folder = write(script, "python script {x}", sweep={"grid": {"x": [5, 1]}, "halving": halving})
    assert submit() == 0
    assert [(each.kind, each.epoch) for each in query_run_states(folder)] == [("paused", 2), ("done", 4)]
    assert json.loads(folder.halving_file.read_text())["trials"][1]["scores"] == [[2, 0], [4, 0]]


def test_halving_says_when_a_script_logs_nothing(write):
    folder = write("exit 0", sweep={"halving": {}})
    assert submit() == 1
    assert "halving needs structlearn.job().log(epoch=..., valid_loss=...)" in query_run_states(folder)[0].error


def test_python_is_found_although_its_environment_is_not_activated(write, monkeypatch, tmp_path):
    write("import sys\nopen('prefix', 'w').write(sys.prefix)", f"{Path(sys.executable).name} script")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (submit(), Path("prefix").read_text()) == (0, sys.prefix)


@pytest.mark.parametrize(
    ("others", "message"),
    [("job.should_stop()", "is to agree on a stop"), ("time.sleep(300)", "rank 0 has been alone in job.save")],
)
def test_a_save_on_rank_0_alone_fails_soon(write, others, message):
    patience = "structlearn.hpc.script.ranks.FIRST_CALL_S = 1" if "sleep" in others else ""
    script = f"import time, structlearn\njob = structlearn.job()\n{patience}\n{others} if job.rank else job.save(a=1)"
    folder = write(script, "python script", resources={"ranks": 2})
    assert submit() == 1
    assert message in query_run_states(folder)[0].error


@pytest.mark.parametrize("launcher", ["auto", "srun"])
def test_one_rank_has_the_variables_of_a_launcher_only_if_one_is_named(write, launcher):
    write("env > seen", launcher=launcher)
    assert submit() == 0
    added = {line.partition("=")[0] for line in Path("seen").read_text().splitlines()} - os.environ.keys()
    ranks = {"RANK", "LOCAL_RANK", "NODE_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"}
    assert added & ranks == (set() if launcher == "auto" else ranks)


@pytest.mark.parametrize(
    ("library", "starts", "state"),
    [
        (": ${RANK?} ${MASTER_PORT?}", ["none", "0"], "done"),
        ("echo RANK is wrong; exit 2", ["none", "0"], "failed"),
        ("echo no data; exit 2", ["none"], "failed"),
    ],
)
def test_a_script_whose_library_needs_rank_starts_once_more_with_it(write, library, starts, state):
    folder = write(". ./library")
    Path("library").write_text("echo ${RANK-none} >> starts\n" + library)
    submit()
    (run,) = query_run_states(folder)
    run_dir = folder.run_dir(run.id)
    assert (Path("starts").read_text().split(), run.kind) == (starts, state)
    assert (run_dir / "logs" / "output.log").read_text().count("starts again with them") == len(starts) - 1
    assert ScriptLaunch.read(run_dir).rank_variables is (state == "done")
