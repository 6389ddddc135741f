"""The mean training loss, whoever made how many steps."""

import pytest
import torch
from devices import DEVICE
from hypothesis import given, settings
from hypothesis import strategies as st

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.task.loss_buffer import LossBuffer

pytestmark = pytest.mark.placed


class Others(SingleProcess):
    """A communicator whose other ranks have answered already."""

    def __init__(self, answers):
        self.answers = answers

    def all_gather(self, value, what):
        return [*super().all_gather(value, what), *self.answers]


def filled(values, steps=3):
    losses = LossBuffer(steps, DEVICE)
    for value in values:
        losses.add(torch.tensor(value))
    return losses


def asked(values):
    """What another rank with these losses would have said."""
    seen = []

    class Listener(SingleProcess):
        def all_gather(self, value, what):
            seen.append(value)
            return [[0.0, 1]]

    filled(values).reduce_and_reset(Listener())
    return seen[0]


def test_a_rank_with_more_steps_counts_for_more():
    assert filled([1.0, 1.0, 1.0, 1.0]).reduce_and_reset(Others([asked([6.0])])) == pytest.approx((4 * 1.0 + 6.0) / 5)


def test_a_rank_without_steps_changes_nothing():
    assert filled([2.0, 4.0]).reduce_and_reset(Others([asked([])])) == 3.0


LOSSES = st.lists(st.floats(0, 100, width=32), max_size=12)


@given(st.lists(LOSSES, min_size=1, max_size=4).filter(any))
@settings(deadline=None)
def test_it_is_the_mean_over_all_steps_of_all_ranks(ranks):
    own, *others = ranks
    mean = filled(own).reduce_and_reset(Others([asked(values) for values in others]))
    everything = [value for values in ranks for value in values]
    assert mean == pytest.approx(sum(everything) / len(everything), rel=1e-9, abs=1e-12)


def test_taking_starts_again():
    losses = filled([1.0, 2.0])
    losses.reduce_and_reset(SingleProcess())
    losses.add(torch.tensor(7.0))
    assert losses.reduce_and_reset(SingleProcess()) == 7.0


def test_more_steps_than_expected_find_room():
    losses = filled([float(value) for value in range(1000)], steps=1)
    assert losses.last() == 999.0
    assert losses.reduce_and_reset(SingleProcess()) == pytest.approx(499.5)


def test_the_last_is_the_newest():
    losses = filled([4.0])
    assert losses.last() == 4.0
    losses.add(torch.tensor(2.0))
    assert losses.last() == 2.0


def test_a_state_comes_back_and_is_not_changed_by_what_follows():
    losses = filled([1.0, 2.0, 4.0, 8.0])
    state = {key: value.clone() for key, value in losses.state_dict().items()}
    other = filled([5.0])
    other.load_state_dict(state)
    other.add(torch.tensor(16.0))
    assert other.tolist() == [1.0, 2.0, 4.0, 8.0, 16.0]
    assert losses.reduce_and_reset(SingleProcess()) == 15 / 4


def test_a_loss_that_is_no_number_is_seen():
    mean = filled([1.0, float("nan"), 3.0]).reduce_and_reset(SingleProcess())
    assert mean != mean  # noqa: PLR0124 - nan


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_losses_of_other_formats_keep_their_values(dtype):
    values = torch.tensor([0.1, 1e-300, 1e300, -1e300], dtype=torch.float64).to(dtype)
    losses = LossBuffer(1, DEVICE)
    for value in values:
        losses.add(value)
    assert losses.state_dict()["values"].tolist() == values.tolist()


def test_a_loss_beyond_float32_replaces_undone_steps():
    losses = LossBuffer(1, DEVICE)
    for value in torch.tensor([1e40, torch.inf], dtype=torch.float64):
        losses.add(value)
    losses.undo(1, None)
    assert losses.tolist() == [1e40, 1e40]
