"""The groups' library, and a failure of FSDP's own collectives: a lost connection, after which a run is resumed."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import DistBackendError, HashStore, ProcessGroupGloo

from structlearn.hpc.comm import shard_groups
from structlearn.hpc.comm.deadlines import ConnectionLostError
from structlearn.hpc.comm.shard_groups import reporting_lost_ranks


@pytest.mark.parametrize(("kind", "library"), [("cpu", "gloo"), ("cuda", "nccl")])
def test_the_mesh_uses_the_library_of_its_device(kind, library, monkeypatch):
    monkeypatch.setattr(shard_groups, "uses_nccl", lambda *_: True)
    monkeypatch.setattr(shard_groups, "start_store", lambda *_: Mock(create_mesh=lambda *arguments: arguments))
    device = Mock(type=kind)
    groups = shard_groups.open_shard_groups(Mock(size=2), 2, device, 60, lambda comm: comm)
    assert groups.mesh == (library, device, 2)


@pytest.mark.cpu
@pytest.mark.parametrize("has_left", [False, True])
def test_a_rank_that_is_silent_or_has_left_is_a_lost_connection(has_left, monkeypatch):
    """The errors are gloo's own, because they are recognized by their text."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = HashStore()
    with ThreadPoolExecutor(2) as pool:
        groups = list(pool.map(lambda rank: ProcessGroupGloo(store, rank, 2, timedelta(seconds=60)), range(2)))
    if has_left:
        del groups[1]
    options = torch.distributed.AllreduceOptions()
    options.timeout = timedelta(seconds=60 if has_left else 0.05)
    with pytest.raises(ConnectionLostError, match="in: exchange shards") as caught, reporting_lost_ranks():
        groups[0].allreduce([torch.ones(2)], options).wait()
    assert "This is typically" not in str(caught.value)


def test_an_error_of_nccl_is_a_lost_connection():
    with pytest.raises(ConnectionLostError, match="was aborted"), reporting_lost_ranks():
        raise DistBackendError("NCCL communicator was aborted")


def test_other_errors_pass_unchanged():
    error = RuntimeError("shapes cannot be multiplied")
    with pytest.raises(RuntimeError) as caught, reporting_lost_ranks():
        raise error
    assert caught.value is error
