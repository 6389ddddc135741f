"""Groups of shards around a stand-in for the strategy between them. tests/parallel has real ranks."""

from unittest.mock import Mock

import pytest
from torch import nn

from structlearn.hpc.comm.shard_groups import ShardGroups
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange.sharded import ShardedLocalSgd


@pytest.fixture
def inner():
    return Mock(consensus_errors=[(4, 1.0), (8, 2.0)])


@pytest.fixture
def exchange(inner):
    within = Mock(size=2, all_gather=lambda own, _: [list(own), [(4, 10.0), (8, 20.0)]])
    groups = ShardGroups(within, SingleProcess(), mesh=None)
    return ShardedLocalSgd(SingleProcess(), nn.Linear(2, 2), Mock(), groups, lambda _: inner)


def test_the_consensus_errors_of_the_shards_are_added_up_once(exchange, inner):
    exchange.quiesce()
    assert exchange.consensus_errors == [(4, 11.0), (8, 22.0)]
    assert inner.consensus_errors == []


def test_closing_closes_the_strategy_between_the_groups(exchange, inner):
    exchange.close()
    inner.close.assert_called_once_with()
