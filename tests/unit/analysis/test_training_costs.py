"""Curves against a cost."""

import math

import pandas as pd

from structlearn.analysis.compare.training_costs import against_cost


def test_a_run_whose_cost_is_unknown_or_zero_has_no_curve_and_is_named():
    runs = pd.DataFrame({"run": ["a", "b", "c"], "group": ["Counted", "Older", "Alone"]})
    points = pd.DataFrame({"run": ["a", "a", "b", "c"], "epoch": [1, 2, 1, 1]})
    kept, notes = against_cost(runs, points, pd.Series([10, 20, math.nan, 0]), "bytes_sent")
    assert (kept["run"].tolist(), kept["epoch"].tolist()) == (["a", "a"], [10, 20])
    assert [[group for group in runs["group"] if group in note] for note in notes] == [["Older"], ["Alone"]]
