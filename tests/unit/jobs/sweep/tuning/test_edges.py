"""Which winners lie at the edge of their range, and what to add."""

import pytest

from structlearn.jobs.sweep.search.tuning.cell import Cell, Trial
from structlearn.jobs.sweep.search.tuning.edges import find_edges


def describe_edges(*arguments):
    return [edge.describe() for edge in find_edges(*arguments)]


def advice(space, winner, tried=None, is_valid=lambda *_: True):
    cell = Cell("", "", {}, {"x": space}, [Trial({"x": value}, 0, state="done") for value in tried or space])
    return "".join(text.partition("; ")[2] for text in describe_edges(cell, Trial({"x": winner}, 0), is_valid))


@pytest.mark.parametrize(
    ("values", "winner", "expected"),
    [
        ([0.01, 1, 0.1], 0.1, ""),
        ([0.01, 1, 0.1], 1, "add 10 and 100"),
        ([0.01, 0.03, 0.1], 0.1, "add 0.3 and 1"),
        ([0.01, 0.03, 0.1], 0.01, "add 0.003 and 0.001"),
        ([0.1, 0.2, 0.3], 0.3, "add 0.4 and 0.5"),
        ([0.1, 0.2, 0.3], 0.1, "add 0.05 and 0.03"),
        ([0.03, 0.1], 0.1, "add 0.3 and 1"),
        ([0.003, 0.01], 0.003, "add 0.001 and 0.0003"),
        ([0.1, 0.6, 1.2], 1.2, "add 2 and 5"),
        ([30, 100], 100, "add 300 and 1000"),
        ([-0.1, -0.3], -0.3, "add -1 and -3"),
        ([1, 1.1], 1.1, "add 1.21 and 1.33"),
        ([32, 64], 32, "add 16 and 8"),
        ([1, 2, 3], 1, ""),
        ([0.9, 0.99], 0.99, "add 0.995 and 0.999"),
        ([0, 0.9], 0.9, "add 0.95 and 0.99"),
        ([0, 0.001, 0.01], 0.01, "add 0.1 and 1"),
        ([0, 0.001], 0, ""),
        ([0.1], 0.1, ""),
        ([False, True], True, ""),
        (["relu", "tanh"], "tanh", ""),
    ],
)
def test_a_list_is_continued_beyond_its_winner(values, winner, expected):
    assert advice(values, winner) == expected


@pytest.mark.parametrize(
    ("space", "tried", "winner", "expected"),
    [
        ({"log_uniform": [0.001, 1]}, [0.002, 0.03, 0.2], 0.03, ""),
        ({"log_uniform": [0.001, 1]}, [0.0015, 0.03, 0.2], 0.0015, "[0.0001, 1]"),
        ({"log_uniform": [0.001, 1]}, [0.002, 0.03], 0.03, "add draws toward 1 with more sweep.tuning.trials"),
        ({"log_uniform": [0.001, 1]}, [0.002, 0.6, 0.9], 0.6, "[0.001, 10]"),
        ({"uniform": [0, 0.9]}, [0.1, 0.5, 0.85], 0.85, "[0, 0.95]"),
        ({"uniform": [0, 0.9]}, [0.05, 0.5, 0.8], 0.05, ""),
        ({"integer": [1, 9]}, [1, 5, 9], 9, "[1, 13]"),
        ({"integer": [1, 9]}, [1, 5, 9], 1, ""),
    ],
)
def test_a_distribution_is_widened_if_an_outer_draw_wins(space, tried, winner, expected):
    assert advice(space, winner, tried).removeprefix("widen its range to ") == expected


def test_values_that_a_run_would_refuse_are_not_advised():
    assert advice([0.125, 0.25], 0.25, is_valid=lambda _, value: value < 1) == "add 0.5"
    assert advice([0.5, 1.0], 1.0, is_valid=lambda _, value: value <= 1) == ""


def test_a_rate_has_an_edge_even_if_its_next_step_would_pass_one():
    assert advice([0.05, 0.15, 0.35], 0.35, is_valid=lambda _, value: value < 1) == "add 0.675"


OPTIMIZERS = {"choice": [{"name": name, "lr": {"log_uniform": [0.001, high]}} for name, high in (("a", 1), ("b", 100))]}


@pytest.mark.parametrize(
    ("winner", "expected"),
    [(2, "x.lr=0.9 is at the edge"), (1, ""), (3, "x is at the edge, as the only draw")],
)
def test_a_range_inside_a_choice_is_judged_by_the_trials_of_its_option(winner, expected):
    drawn = [{"name": name, "lr": rate} for name, rate in (("a", 0.002), ("a", 0.03), ("a", 0.9), ("b", 50))]
    cell = Cell("", "", {}, {"x": OPTIMIZERS}, [Trial({"x": value}, 0, state="done") for value in drawn])
    text = "".join(describe_edges(cell, cell.trials[winner], lambda *_: True))
    assert text.startswith(expected)
    assert bool(text) == bool(expected)


def test_a_range_inside_a_choice_or_list_is_widened_only_to_valid_values():
    drawn = [{"name": "a", "lr": 0.01}, {"name": "a", "lr": 0.9}]
    assert advice(OPTIMIZERS, drawn[1], drawn, lambda _, value: value == {"name": "a", "lr": 10}).endswith("0.001, 10]")
    assert advice(OPTIMIZERS, drawn[1], drawn, lambda _, value: value["lr"] <= 1) == ""
    assert advice({"choice": [0, {"log_uniform": [0.001, 1]}]}, 0.9, [0, 0.01, 0.9]).endswith("[0.001, 10]")
    assert advice([0.9, {"uniform": [0, 0.9]}], [0.9, 0.85], [[0.9, 0.1], [0.9, 0.85]]).endswith("[0, 0.95]")
