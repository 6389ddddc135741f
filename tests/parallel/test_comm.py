"""One body, one rank and many."""

from collections import Counter
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from structlearn.hpc.comm.single_process import SingleProcess

HERE = Path(__file__).parent / "programs"


def names_in(file: str) -> dict[str, Any]:
    """The bodies of a file in programs/, by name."""
    module = import_module(f"tests.parallel.programs.{file}")
    return {body.__name__: body for body in module.BODIES}


BODIES = {file: names_in(file) for file in ("bodies", "sync_bodies")}


@pytest.mark.parametrize("name", BODIES["bodies"])
def test_alone(name):
    BODIES["bodies"][name](SingleProcess())


@pytest.mark.device_ci(only=["sync_bodies-2"])
@pytest.mark.parallel
@pytest.mark.parametrize("number", [2, 3])
@pytest.mark.parametrize("file", BODIES)
def test_many(file, number, ranks):
    """All in one start: to start ranks takes longer than what they do."""
    names = [name for name in BODIES[file] if "never" not in name]
    done = ranks(number, str(HERE / f"{file}.py"), *names)
    assert done.returncode == 0, done.stderr
    assert Counter(done.stdout.split("\n")) == {"": 1} | {f"passed {name}": number for name in names}, done.stderr


@pytest.mark.parallel
@pytest.mark.parametrize("number", [2, 3])
@pytest.mark.parametrize("file", BODIES)
def test_a_rank_that_never_comes_is_an_error(file, number, ranks):
    (name,) = [name for name in BODIES[file] if "never" in name]
    done = ranks(number, str(HERE / f"{file}.py"), name)
    assert done.stdout.count("passed") == 1, done.stderr


UNEQUAL_ROWS = """
import torch
from structlearn.hpc.comm.connect import connect_ranks

comm = connect_ranks(300.0)
from mpi4py import MPI

rows = torch.zeros(2, 8 * (1 + comm.rank), dtype=torch.uint8, device="cpu")
try:
    comm.open_all_to_all().start(rows, rows.clone(), "send too much to rank 0").wait()
except MPI.Exception as error:
    print(comm.rank, error.Get_error_class() == MPI.ERR_TRUNCATE, comm.is_rank_failure(error), flush=True)
comm.barrier("both have tried")
"""


@pytest.mark.parallel
def test_a_failed_message_of_a_collective_raises_its_own_error_and_is_no_lost_rank(ranks, tmp_path):
    (tmp_path / "rows.py").write_text(UNEQUAL_ROWS)
    done = ranks(2, str(tmp_path / "rows.py"))
    assert done.stdout == "0 True False\n", done.stderr


LEAVE = """
import contextlib, os, signal, time
from pathlib import Path
from structlearn.hpc.comm import deadlines
from structlearn.hpc.comm.connect import connect_ranks

deadlines._MIN_EXIT_DEADLINE_S = 2
comm = connect_ranks(300.0)
first, me = comm.all_gather(os.getpid(), "end the run")
print("done\\n", end="", flush=True)
comm.barrier("both have printed")
comm._deadline_s = 1.0
comm.set_exit_deadline()
if comm.rank == 1:
    if os.fork() == 0:  # mpiexec waits for the rank that has stopped, once the other is free
        stat = Path(f"/proc/{first}/stat")
        try:
            with contextlib.suppress(OSError):  # it may be reaped at any time, also while it is read
                while ") Z" not in stat.read_text():
                    time.sleep(0.05)
            os.kill(me, signal.SIGKILL)
        finally:  # after an exception this copy would enter MPI_Finalize, without an alarm, and spin there
            os._exit(0)
    os.kill(os.getpid(), signal.SIGSTOP)
"""


@pytest.mark.parallel
@pytest.mark.timeout(200)
def test_a_rank_that_stops_in_the_end_of_mpi_does_not_hold_the_others(ranks, tmp_path):
    """Where it is a meeting: over MPICH's TCP, the others leave by themselves."""
    (tmp_path / "leave.py").write_text(LEAVE)
    done = ranks(2, str(tmp_path / "leave.py"))
    assert done.stdout.count("done") == 2, done.stderr
    assert done.returncode != 0


@pytest.mark.parallel
def test_messages_go_the_way_that_was_asked_for(ranks, request):
    """Else all tests under --transport tcp would show nothing."""
    done = ranks(2, str(HERE.parents[1] / "support" / "transports.py"))
    assert done.returncode == 0, done.stderr
    over_loopback = float(done.stdout.split()[1])
    assert over_loopback > 0.9 if request.config.getoption("--transport") == "tcp" else over_loopback < 0.1
