"""The rows that ranks make of their steps."""

import math

import torch

from structlearn.hpc.state.step_series import StepSeries, merge_rows
from structlearn.hpc.task.loss_buffer import NO_LOSS, LossBuffer

CPU = torch.device("cpu")


def rank(losses, every, counted=None):
    """A rank whose gradient norms are its losses."""
    series = StepSeries(every, CPU)
    for loss in torch.tensor(losses):
        series.add(loss, loss)
    return series.read(counted or losses)


def rows(ranks, every, ends_epoch=True):
    """Step, loss, largest loss and norm."""
    return [tuple(row.values()) for row, _ in merge_rows(ranks, every, ends_epoch=ends_epoch)]


def test_a_spike_is_kept_also_in_the_remainder():
    assert rows([rank([1.0, 9.0, 3.0, 1.0, 50.0], 2)], 2) == [(2, 5, 9, 9), (4, 2, 3, 3), (5, 50, 50, 50)]


def test_a_row_is_of_the_ranks_that_have_reached_it_and_is_shown_early_only_if_all_have():
    ranks = [rank([1.0, 1.0], 1), rank([6.0], 1)]
    assert rows([*ranks, rank([], 1)], 1) == [(1, 3.5, 3.5, 6), (2, 1, 1, 1)]
    assert rows(ranks, 1, ends_epoch=False) == [(1, 3.5, 3.5, 6)]


def test_the_maxima_show_a_step_that_was_undone():
    assert rows([rank([1.0, math.nan], 2, counted=[1.0, 1.0])], 2) == [(2, 1, math.inf, math.inf)]


def test_a_step_without_targets_is_left_out():
    first, second = rows([rank([1.0, NO_LOSS, 2.0, NO_LOSS], 3)], 3)
    assert first == (3, 1.5, 2, 2)
    assert all(map(math.isnan, second[1:]))


def test_an_older_checkpoint_gives_its_losses():
    losses, series = LossBuffer(1, CPU), StepSeries(2, CPU)
    losses.add(torch.tensor(3.0))
    series.load_state_dict({}, losses)
    series.add(torch.tensor(1.0), torch.tensor(7.0))
    assert rows([series.read([3.0, 1.0])], 2) == [(2, 2, 3, 7)]
