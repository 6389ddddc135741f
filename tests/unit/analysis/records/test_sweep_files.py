"""The tuned cells of a sweep."""

import pytest

from structlearn.analysis.records.sweep_files import Trial, TunedCell


@pytest.mark.parametrize(("rounds", "climbed"), [([], []), ([0], []), ([1, 2], ["lr"]), ([0, 1], ["lr"])])
def test_a_key_is_climbed_once_any_trial_is_of_a_climb(rounds, climbed):
    trials = [Trial({}, [], "done", 1.0, number) for number in rounds]
    space = {"lr": {"climb": {}}, "momentum": [0.5, 0.9]}
    assert TunedCell("A", "A", {}, space, "valid_loss", False, trials, None, False, [], []).climbed_keys == climbed
