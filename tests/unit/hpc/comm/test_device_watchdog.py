"""The deadline of NCCL's collectives, with stand-ins for its group and its work."""

import queue
from unittest.mock import Mock

import pytest
import torch

from structlearn.hpc.comm.deadlines import ConnectionLostError
from structlearn.hpc.comm.torch_group import TorchGroup
from structlearn.hpc.errors import RankTimeoutError


def work(*, complete: bool, error: Exception | None = None) -> Mock:
    return Mock(**{"is_completed.return_value": complete, "wait.side_effect": error})


@pytest.fixture
def watched():
    """A group on a device whose collectives return the given works, and the errors that its watchdog reports."""
    groups = []

    def make(*works: Mock, deadline_s: float):
        library = Mock(**{"size.return_value": 2, "allreduce.side_effect": works})
        groups.append(TorchGroup(library, lambda: deadline_s, on_device=True))
        errors = queue.Queue()
        groups[-1].watch(errors.put)
        return groups[-1], errors

    yield make
    for group in groups:
        group.close()


def test_the_host_does_not_wait_and_the_watchdog_names_the_collective_that_is_late(watched):
    late = work(complete=False)
    group, errors = watched(work(complete=True), late, deadline_s=0.01)
    values = torch.full((3,), 4.0)
    group.start_sum(values, "the first").wait()
    pending = group.start_sum(values, "the second", 2)
    assert not pending.done()
    pending.wait()
    late.wait.assert_called_once_with()  # with a timeout, NCCL's wait would block the host
    assert torch.equal(values, torch.full((3,), 2.0))
    error = errors.get(timeout=60)
    assert isinstance(error, RankTimeoutError)
    assert "in: the second (compute.deadline_s: 0.01" in str(error)


def test_an_error_of_the_library_is_a_lost_rank(watched):
    group, errors = watched(work(complete=True, error=RuntimeError("remote process exited")), deadline_s=600)
    group.start_sum(torch.ones(1), "a sum")
    error = errors.get(timeout=60)
    assert isinstance(error, ConnectionLostError)
    assert str(error) == "in: a sum: remote process exited"
