"""Ranks that torchrun has restarted find each other in a store that holds the keys of their predecessors."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from torch.distributed import HashStore

from structlearn.hpc.comm.rendezvous import _agree_on_attempt
from structlearn.hpc.runtime.errors import RankTimeoutError


def agreed_attempt(store, size):
    store.set_timeout(timedelta(seconds=60))
    with ThreadPoolExecutor(size) as pool:
        (attempt,) = set(pool.map(lambda rank: _agree_on_attempt(store, rank, size, 60), reversed(range(size))))
    return attempt


def test_each_attempt_has_a_new_number_also_after_ranks_that_waited_alone():
    store = HashStore()
    attempts = {agreed_attempt(store, 3)}
    store.set_timeout(timedelta(milliseconds=10))
    with pytest.raises(RuntimeError, match=r"(?i)timeout"):
        _agree_on_attempt(store, 1, 3, 60)
    attempts.add(agreed_attempt(store, 2))
    with pytest.raises(RankTimeoutError, match="in: meet at MASTER_ADDR"):
        _agree_on_attempt(store, 0, 2, 0.01)
    attempts.add(agreed_attempt(store, 4))
    assert len(attempts) == 3
