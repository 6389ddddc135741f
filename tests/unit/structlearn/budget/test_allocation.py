"""The choice of widths, on costs and importances for which the best one is known."""

import numpy as np
import pytest
import torch
from torch import nn

from structlearn.budget.allocation import Allocation
from structlearn.budget.shapes import Shapes, ShapeSearch
from structlearn.structure import Structure


class CostPerUnit:
    """A cost model in which each unit of a set has a fixed price."""

    def __init__(self, *prices):
        self.prices = np.array(prices, dtype=float)

    def __call__(self, widths):
        return float(self.prices @ widths)

    def changes(self, widths, others):
        return self.prices * (others - widths)


def allocation(prices, *importances, multiple=None):
    return Allocation(CostPerUnit(*prices), [np.array(each, dtype=float) for each in importances], multiple)


@pytest.mark.parametrize(("prices", "expected"), [((1, 1), [64, 32]), ((4, 1), [16, 32])])
def test_the_units_with_the_least_importance_for_their_cost_are_removed(prices, expected):
    """The maximum of 128 log a + 64 log b spends two thirds of the cost on the first set."""
    assert allocation(prices, [2] * 64, [1] * 64).fit(96).tolist() == expected


def test_an_earlier_cut_stops_above_its_limit_and_the_last_one_below():
    chosen = allocation([1], [1] * 128)
    assert (chosen.last_above(98).tolist(), chosen.fit(98).tolist()) == ([104], [96])


@pytest.mark.parametrize(
    ("limit", "multiple", "width"),
    [(1000, None, 992), (511, None, 496), (255, None, 248), (29, None, 28), (3, None, 3), (29, 8, 24), (3, 8, 8)],
)
def test_widths_are_as_round_as_the_tolerance_allows(limit, multiple, width):
    assert allocation([1], [1] * 1024, multiple=multiple).fit(limit).tolist() == [width]


def test_one_set_gives_up_units_for_another_where_no_single_unit_fits():
    """Greedy removal ends at 1 * 10 + 5 * 3 = 25, with the second set at its full width."""
    assert allocation([10, 3], [1] * 3, [9] * 5, multiple=1).fit(30).tolist() == [2, 3]


def test_no_bottleneck_is_made_to_use_up_the_budget():
    assert allocation([10, 3], [1] * 3, [9] * 3, multiple=1).fit(24).tolist() == [1, 3]


def test_an_expensive_set_goes_below_eight_units_before_cheap_ones_are_emptied():
    expensive, cheap = allocation([1000, 1], [1] * 16, [1] * 128).fit(4100).tolist()
    assert expensive <= 4
    assert cheap >= 96


def test_an_earlier_cut_keeps_the_units_for_which_the_limit_has_room():
    model = nn.Sequential(nn.Linear(2, 16), nn.Linear(16, 64), nn.Linear(64, 2))
    shapes = Shapes(Structure(model, torch.zeros(2, 2)))
    chosen = ShapeSearch(shapes, CostPerUnit(100, 1), [np.ones(16), np.full(64, 1e-6)], None, 8)
    assert chosen.approach(1000, 870).tolist() == [16, 64]
    assert chosen.fit(870).tolist() == [8, 64]


@pytest.mark.parametrize(("multiple", "narrow", "widths"), [(None, 4, [12, 96]), (None, 8, [8, 96]), (16, 8, [16, 80])])
def test_only_narrow_sets_have_the_finer_multiple(multiple, narrow, widths):
    importances = [np.r_[np.ones(12), np.zeros(52)], np.r_[np.ones(99), np.zeros(29)]]
    found = Allocation(CostPerUnit(1, 1), importances, multiple, narrow).fit({4: 108, 8: 104}[narrow])
    assert found.tolist() == widths
