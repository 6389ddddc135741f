"""accelerate saves only one of the empty tensors of removed blocks."""

from functools import partial

import pytest

from structlearn.methods import budget
from tests.unit.structlearn.training.test_one_line import assert_same, attention, through_file, train, trained

pruned = partial(trained, budget(flops=0.3, until_step=6), build=attention)


def saved_by_accelerate(model):
    state = model.state_dict()
    kept = pytest.importorskip("accelerate.utils").clean_state_dict_for_safetensors(dict(state))
    assert len(kept) < len(state)
    return through_file(kept)


@pytest.fixture(autouse=True)
def _without_accelerates_logger(monkeypatch):
    """That logger needs process-wide state, which would outlive the test."""
    monkeypatch.setattr(pytest.importorskip("accelerate.utils.other").logger, "warning", print)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_training_resumes_exactly(order):
    first, second = pruned(stop=8), pruned(stop=0)
    states = saved_by_accelerate(first[0]), through_file(first[1].state_dict())
    for index in order:
        second[index].load_state_dict(states[index])
    train(*first, start=8)
    train(*second, start=8)
    assert_same(second[0].state_dict(), first[0].state_dict())


def test_a_missing_weight_that_is_not_empty_is_named():
    first, second = pruned(stop=8), pruned(stop=0)
    weights = saved_by_accelerate(first[0])
    del weights["3.bias"]
    second[0].load_state_dict(weights)
    with pytest.warns(UserWarning, match=r"lack 3\.bias,"):
        second[1].load_state_dict(first[1].state_dict())
