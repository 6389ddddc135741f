"""The deadline of NCCL's collectives, with stand-ins for its group and its work."""

import queue
import weakref
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef

from structlearn.hpc.comm.deadlines import ConnectionLostError
from structlearn.hpc.comm.torch_group import TorchGroup
from structlearn.hpc.runtime.errors import RankTimeoutError


def work(*, complete: bool, failed: bool = False) -> Mock:
    result = torch.futures.Future()
    if complete:
        result.set_result(2 if failed else 0)  # WorkResult.COMM_ERROR, or SUCCESS
    return Mock(**{"is_completed.return_value": complete, "get_future_result.return_value": result})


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


def test_an_error_of_the_library_is_a_lost_rank_and_aborts_no_communicator(watched):
    failed = work(complete=True, failed=True)
    group, errors = watched(failed, deadline_s=600)
    group.start_sum(torch.ones(1), "a sum")
    error = errors.get(timeout=60)
    assert isinstance(error, ConnectionLostError)
    assert str(error).startswith("in: a sum: NCCL has failed")
    failed.wait.assert_not_called()  # it would abort
    failed.is_completed.assert_not_called()  # it would call CUDA


def test_a_collective_without_a_result_has_its_deadline_too(watched):
    late = work(complete=False)
    late.get_future_result.side_effect = RuntimeError("not implemented")
    group, errors = watched(late, deadline_s=0.01)
    group.start_sum(torch.ones(1), "a sum")
    assert isinstance(errors.get(timeout=60), RankTimeoutError)


def test_no_gradient_is_kept_while_the_host_runs_ahead_of_the_device(request):
    def allreduce(tensors):
        return SimpleNamespace(outputs=tensors, wait=bool, is_completed=bool, get_future_result=torch.futures.Future)

    group = TorchGroup(SimpleNamespace(size=lambda: 2, allreduce=allreduce, shutdown=bool), lambda: 600, on_device=True)
    request.addfinalizer(group.close)
    group.watch(print)
    gradient = torch.ones(3)
    storage = StorageWeakRef(gradient.untyped_storage())
    group.start_sum(gradient, "a sum", 2).wait()
    del gradient
    assert storage.expired()


@pytest.mark.parametrize("end", [TorchGroup.close, TorchGroup.abandon])
def test_a_group_that_has_ended_is_not_kept_for_the_exit(end):
    group = TorchGroup(SimpleNamespace(size=lambda: 2), lambda: 600)
    reference = weakref.ref(group)
    end(group)
    del group
    assert reference() is None
