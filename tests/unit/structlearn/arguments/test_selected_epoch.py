"""Which row of a record is the result."""

from math import inf, nan

import pytest

from structlearn.arguments.selected_epoch import Rule, script_rule, select_rows, training_rule

TABLE = {
    "valid_accuracy": [0.9, 0.8, 0.8, nan],
    "valid_loss": [0.4, 0.3, 0.2, nan],
    "valid_gap": [3.0, 1.0, 2.0, nan],
}


def marks(tier=(1, 1, 1, 1), level=(0, 0, 0, 0), loss_counts=1):
    return {"level": level, "tier": tier, "loss_counts": [loss_counts] * 4}


@pytest.mark.parametrize(
    ("marked", "selected"),
    [
        (marks(), [(0, True)]),
        (marks((0, 1, 1, 1)), [(2, True)]),
        (marks((0, 1, 1, 1), loss_counts=0), [(1, True)]),
        (marks((1, 2, 2, 2)), [(2, True)]),
        (marks((1, 1, 1, 2)), [(3, True)]),
        (marks((0, 0, 0, 1)), [(3, False)]),
        (marks((0, 0, 0, 0)), [(3, False)]),
        (marks((1, 2, 1, 1), level=(0, 0, 1, 1)), [(1, True), (2, True)]),
    ],
)
def test_the_marks_come_before_the_scores(marked, selected):
    assert select_rows(Rule("best"), TABLE, marked) == selected


def test_each_level_has_a_last_row():
    assert select_rows(Rule("last"), TABLE, marks(level=(0, 0, 1, 1))) == [(1, False), (3, False)]


@pytest.mark.parametrize(("monitor", "mode", "row"), [("gap", "min", 1), ("gap", "max", 0), ("loss", "", 2)])
def test_any_recorded_score_can_select(monitor, mode, row):
    assert select_rows(training_rule("best", f"valid_{monitor}", {"gap": mode}), TABLE, marks()) == [(row, True)]


@pytest.mark.parametrize(("answer", "last", "row"), [("", 0.3, 2), ("last", 0.3, 3), ("best", None, 4)])
def test_a_script_counts_with_finite_values_whatever_else_it_logs(answer, last, row):
    table = {"val/acc": [inf, 0.5, 0.5, 0.3, nan], "valid_loss": [0, nan, 2, 1, 1], "tier": [9, 0, 0, 0, 0]}
    assert select_rows(script_rule(answer, "val/acc", "", last), table)[-1].row == row
