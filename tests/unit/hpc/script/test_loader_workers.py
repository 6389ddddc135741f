"""SIGTERM for all processes of a script leaves it the time to save."""

import subprocess
import sys

import pytest

from structlearn.hpc.run_folder import CONFIG_COPY, last_saved_epoch
from structlearn.hpc.script.protocol import RUN_DIR_VARIABLE

SCRIPT = """
import multiprocessing.forkserver, os, sys, torch, structlearn

def init(worker_id):
    open("initialized", "w").close()

def preempt():
    # From another process, because workers treat their parent's signal differently. In one command, because the script
    # cannot send its own signal while it waits for that after a worker's death.
    pids = [*(child.pid for child in multiprocessing.active_children()), os.getpid()]
    if sys.argv[1] == "forkserver":
        pids.insert(0, multiprocessing.forkserver._forkserver._forkserver_pid)
    os.system(f"kill -TERM {' '.join(map(str, pids))}")
    if sys.argv[1] == "forkserver":
        # A server takes longer to die than the epoch does to end, so wait for its answer.
        witness = multiprocessing.Process(target=int)
        witness.start()
        witness.join()

if __name__ == "__main__":
    early = iter(torch.utils.data.DataLoader(range(9), num_workers=1, multiprocessing_context="fork"))
    next(early)
    job = structlearn.job()
    loader = torch.utils.data.DataLoader(
        range(9), num_workers=1, worker_init_fn=init, persistent_workers=True, multiprocessing_context=sys.argv[1]
    )
    for epoch in job.epochs(3):
        for batch in loader:
            if epoch == 1 and batch == 2:
                preempt()
    sys.exit("it was not stopped")
"""


@pytest.mark.slow
@pytest.mark.parametrize("start_method", ["fork", "spawn", "forkserver"])
def test_workers_serve_the_rest_of_the_epoch_and_end_with_the_script(tmp_path, environment, start_method):
    (tmp_path / "logs").mkdir()
    (tmp_path / CONFIG_COPY).write_text("{}")
    (tmp_path / "script.py").write_text(SCRIPT)
    options = ["-B"] if start_method != "fork" else []  # a cold start, also for the processes of multiprocessing
    done = subprocess.run(
        [sys.executable, *options, str(tmp_path / "script.py"), start_method], cwd=tmp_path,
        env=environment | {RUN_DIR_VARIABLE: str(tmp_path)},
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert (done.returncode, last_saved_epoch(tmp_path)) == (75, 2), done.stderr
    assert "Traceback" not in done.stderr
    assert (tmp_path / "initialized").exists()


POOL_SCRIPT = """
import multiprocessing, os, signal, sys, structlearn

def describe():
    return os.getppid(), os.getpid(), "colorsys" in sys.modules

if __name__ == "__main__":
    multiprocessing.set_forkserver_preload(["colorsys"])
    job = structlearn.job()
    job.should_stop()
    with multiprocessing.Pool(1) as pool:
        server, worker, is_preloaded = before = pool.apply(describe)
        os.kill(worker, signal.SIGUSR1)
        os.kill(server, signal.SIGUSR1)
        os.kill(server, signal.SIGTERM)
        # The server answers after it has got the signals. A new one would have another id.
        with multiprocessing.Pool(1) as second:
            assert second.apply(describe)[0] == server
        assert pool.apply(describe) == before
    ended = multiprocessing.Process(target=signal.raise_signal, args=[signal.SIGTERM])
    ended.start()
    ended.join()
    print(multiprocessing.get_start_method(), is_preloaded, ended.exitcode)
"""


def test_the_fork_server_survives_the_signals_of_a_stop_and_sigterm_still_ends_its_workers(tmp_path, environment):
    (tmp_path / "logs").mkdir()
    (tmp_path / CONFIG_COPY).write_text("{}")
    (tmp_path / "script.py").write_text(POOL_SCRIPT)
    done = subprocess.run(
        [sys.executable, "-B", str(tmp_path / "script.py")], cwd=tmp_path,
        env=environment | {RUN_DIR_VARIABLE: str(tmp_path)},
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "forkserver True -15\n"), done.stderr


EARLY_SIGNALS_SCRIPT = """
import multiprocessing, os, signal, structlearn

if __name__ == "__main__":
    structlearn.job().should_stop()
    with multiprocessing.Pool(1) as pool:
        print(pool.apply(signal.pthread_sigmask, (signal.SIG_BLOCK, [])))
else:  # the fork server imports the script
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
        os.killpg(0, number)
"""


def test_a_stop_while_the_fork_server_starts_ends_neither_it_nor_the_resource_tracker(tmp_path, environment):
    (tmp_path / "logs").mkdir()
    (tmp_path / CONFIG_COPY).write_text("{}")
    (tmp_path / "script.py").write_text(EARLY_SIGNALS_SCRIPT)
    done = subprocess.run(
        [sys.executable, "-B", str(tmp_path / "script.py")], cwd=tmp_path,
        env=environment | {RUN_DIR_VARIABLE: str(tmp_path)},
        capture_output=True, text=True, timeout=60, check=False, start_new_session=True,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, "set()\n", "")
