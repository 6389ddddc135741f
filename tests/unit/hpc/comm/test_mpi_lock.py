"""An abort beside a thread that polls MPI."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import MagicMock

import pytest

from structlearn.hpc.comm import mpi_communicator, mpi_lock


@pytest.mark.parametrize("is_stuck", [False, True])
def test_an_abort_waits_for_the_call_of_another_thread_unless_that_is_stuck(monkeypatch, is_stuck):
    monkeypatch.setattr(mpi_communicator, "_OUTPUT_FLUSH_S", 0)
    monkeypatch.setattr(mpi_communicator.signal, "alarm", lambda _: None)
    monkeypatch.setattr(mpi_lock, "_ABORT_WAIT_S", 0.01 if is_stuck else 60)
    mpi, world = MagicMock(), MagicMock()
    inside, aborted = threading.Event(), threading.Event()

    def sees_abort():
        inside.set()
        return aborted.wait(60 if is_stuck else 0.2)

    world.Ibarrier().Test = sees_abort
    mpi.COMM_WORLD.Abort = lambda _: aborted.set()
    comm = mpi_communicator.MpiCommunicator(mpi, world, 60)
    with ThreadPoolExecutor(1) as thread:
        overlapped = thread.submit(mpi_communicator.MpiChannel(mpi, world).barrier().done)
        assert inside.wait(60)
        comm.abort(1)
    assert aborted.is_set()
    assert overlapped.result() == is_stuck
