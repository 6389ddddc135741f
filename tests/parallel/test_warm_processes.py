"""How tests start ranks: with libraries loaded, which changes nothing; and what is said when they hang."""

import subprocess
import sys
import time

import psutil
import pytest

from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command
from tests.support import hanging
from tests.support.identical import differences

RUN = ("--epochs", "2", "--data.name", "digits", "--exchange.name", "persyn", "--exchange.tau", "7", "--ranks", "2")
NEVER = """
import time
from structlearn.hpc.comm.connect import connect_ranks
comm = connect_ranks(300.0)
if comm.rank == 1:
    print("here", flush=True)
    time.sleep(300)
comm.barrier("the last word")
"""

AFTER_IMPORTS = """
import subprocess, sys
import sklearn
from torch._inductor.codecache import cache_dir
cache_dir()
subprocess.run([sys.executable, "-c", "import sys; print('torch' in sys.modules)"])
"""
KILLED_EARLY = """
import marshal, os, select, socket, sys, time
import parent
server = parent.Parent(sys.argv[1], os.getpid())
asker = socket.socket(socket.AF_UNIX)
asker.connect(parent.address(sys.argv[1]))
text = marshal.dumps({"descriptors": [0], "environ": {}})
socket.send_fds(asker, [len(text).to_bytes(8, "big") + text], [0])
parent.suits = lambda request: True
child = server.fork()
child or select.select([asker], [], [], 60)
asker.close()  # with the answer unread, which resets the connection
if child:
    time.sleep(60)
    os._exit(0)
server.attend(server.selector.select(60)[0][0])
assert not server.children
"""
SETTINGS = "import os; print(os.sched_getaffinity(0), os.nice(0), os.getcwd(), os.umask(0))"


@pytest.mark.parametrize(
    ("program", "file", "threads"),
    [
        ("print(Path)", "mine.py", "1"),
        ("raise SystemExit(-1)", "mine.py", "1"),
        ("raise SystemExit('no')", "mine.py", "1"),
        ("raise KeyboardInterrupt", "mine.py", "1"),
        ("import json; json.of_the_test", "json.py", "1"),
        ("import torch; print(torch.get_num_threads())", "mine.py", "2"),
    ],
)
def test_a_program_that_starts_with_its_libraries_loaded_cannot_tell(
    program, file, threads, environment, cold, tmp_path
):
    (tmp_path / file).touch()
    line = ["taskset", "-c", "0", "nice", "-n", "3", sys.executable, "-c", f"{SETTINGS}; {program}"]
    loaded, alone = (
        subprocess.run(
            line, env=env | {"OMP_NUM_THREADS": threads}, cwd=tmp_path, capture_output=True, text=True, check=False
        )
        for env in (environment, cold)
    )
    assert alone.stdout
    assert vars(loaded) == vars(alone)


def test_what_libraries_put_into_the_environment_makes_no_start_cold(environment):
    assert subprocess.check_output([sys.executable, "-c", AFTER_IMPORTS], env=environment, text=True) == "True\n"


@pytest.mark.skipif(sys.platform != "linux", reason="warm processes need Linux")
def test_files_that_are_no_modules_make_no_start_cold(environment, tmp_path):
    for name in ("structlearn", "random.csv"):
        (tmp_path / name).touch()
    line = [sys.executable, "-c", "import sys; print('torch' in sys.modules)"]
    assert subprocess.check_output(line, env=environment, cwd=tmp_path, text=True) == "True\n"


def test_a_worker_of_torchrun_starts_warm_and_unbuffered(environment, tmp_path):
    (tmp_path / "worker.py").write_text("import os, sys; print('torch' in sys.modules, end=''); os._exit(0)")
    line = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "worker.py"]
    assert subprocess.check_output(line, env=environment, cwd=tmp_path, text=True) == "True"


def test_a_parent_outlives_a_process_that_is_killed_before_it_reads_the_answer(cold, tmp_path):
    folder = hanging.ROOT / "tests" / "support" / "warm"
    subprocess.run([sys.executable, "-c", KILLED_EARLY, tmp_path / "socket"], env=cold, cwd=folder, check=True)


@pytest.mark.parallel
def test_a_run_that_starts_with_its_libraries_loaded_is_the_same_bit_for_bit(train, cold, tmp_path):
    assert train(*RUN, "--run_dir", "warm").returncode == 0
    assert train(*RUN, "--run_dir", "cold", env=cold).returncode == 0
    assert differences(tmp_path / "warm", tmp_path / "cold") == []


@pytest.mark.parallel
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, only the superuser may look into processes")
def test_of_ranks_that_hang_it_is_said_who_waits_for_what(environment, tmp_path):
    program = tmp_path / "never.py"
    program.write_text(NEVER)
    line = mpiexec_command(find_mpiexec(), 2, [sys.executable, str(program)])
    before = psutil.pids()
    with subprocess.Popen(line, env=environment, stdout=subprocess.PIPE, text=True) as started:
        assert started.stdout.readline() == "here\n"
        while "MpiCommunicator.barrier(" not in (said := hanging.where_all_stand()):
            time.sleep(0.1)
        hanging.end_all(before)
        started.wait(60)
    first, second = (said.index(f", rank {rank}: ") for rank in (0, 1))
    waits = said.index('MpiCommunicator.barrier(label="the last word")')
    assert first < waits
    assert (waits < second) == (first < second)  # it is rank 0 that waits
    assert f"{program}:7 <module>" in said[second:]
