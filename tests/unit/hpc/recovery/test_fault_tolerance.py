"""The order in which a survivor acts, on a stand-in for ULFM. ``tests/parallel/test_survival.py`` loses real ranks."""

from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from structlearn.hpc.comm.ulfm import UlfmCommunicator
from structlearn.hpc.recovery import fault_tolerance
from structlearn.hpc.runtime.errors import RankTimeoutError


def world(*ranks):
    comm = Mock(UlfmCommunicator, rank=0, size=len(ranks), original_ranks=ranks)
    comm.agree.side_effect = lambda _, fine: fine
    comm.is_rank_failure.side_effect = lambda error: isinstance(error, ConnectionError)
    return comm


@pytest.fixture
def survivor(monkeypatch, tmp_path):
    calls = MagicMock()
    for name in ("exclude_ranks", "lock_run_dir", "agree_among_survivors", "continue_with_survivors"):
        monkeypatch.setattr(fault_tolerance, name, getattr(calls, name))
    calls.agree_among_survivors.return_value = SimpleNamespace(lost=[1], mass=0.25)
    engine = Mock(components=Mock(comm=world(0, 1, 2), config=Mock(run_dir=tmp_path)))
    run = fault_tolerance.FaultTolerantRun(engine, lambda _, comm: SimpleNamespace(comm=comm))
    return SimpleNamespace(run=run, engine=engine, comm=engine.components.comm, calls=calls)


def test_a_lost_rank_ends_the_attempt_for_all_and_other_errors_are_raised(survivor):
    survivor.engine.run.side_effect = [ConnectionError, ZeroDivisionError]
    assert survivor.run.attempt(None) is None
    with pytest.raises(ZeroDivisionError):
        survivor.run.attempt(None)
    assert survivor.comm.revoke.call_count == 1


@pytest.mark.parametrize(("left", "lost"), [((0, 2), 1), ((1, 2), 0)])
def test_survivors_exclude_the_lost_rank_and_take_the_lock_only_from_rank_0(survivor, tmp_path, left, lost):
    after = survivor.comm.shrink.return_value = world(*left)
    survivor.run.shrink()
    survivor.engine.components.exchange.abandon_communication.assert_called_once()
    survivor.calls.exclude_ranks.assert_called_once_with(tmp_path, {lost})
    assert [call.kwargs for call in survivor.calls.lock_run_dir.call_args_list] == [{"takes_over": True}] * (lost == 0)
    assert survivor.calls.continue_with_survivors.call_args.args[1].comm is after


def test_a_second_loss_while_they_agree_starts_the_agreement_again(survivor):
    first, second = survivor.comm.shrink.side_effect = world(0, 2), world(0)
    survivor.calls.agree_among_survivors.side_effect = [ConnectionError, SimpleNamespace(lost=[1, 2], mass=0.5)]
    survivor.run.shrink()
    first.revoke.assert_called_once()
    assert [call.args[1].comm for call in survivor.calls.continue_with_survivors.call_args_list] == [second]


def test_failing_messages_without_a_lost_rank_are_an_error(survivor):
    survivor.comm.shrink.return_value = world(0, 1, 2)
    with pytest.raises(RankTimeoutError):
        survivor.run.shrink()
