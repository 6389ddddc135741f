"""The order of trials in all searches."""

from structlearn.jobs.sweep.trial_ranking import best_trial, rank_trials


def test_trials_rank_by_divergence_then_score_then_tie_break_then_order():
    scores, losses = {"a": 0.0, "b": 2.0, "c": 2.0, "d": 2.0, "e": 1.0}, {"b": 0.5, "c": 0.1, "d": 0.5}
    assert list(rank_trials(scores, losses.__getitem__, diverged={"a": 0.5})) == ["e", "c", "b", "d", "a"]


def test_the_best_trial_needs_the_tie_breaks_of_its_equals_only():
    scores, losses = {"a": 1.0, "b": 1.0 + 1e-13, "c": 2.0, "d": 2.0}, {"a": 0.5, "b": 0.1}
    assert best_trial(scores, losses.__getitem__) == "a"
    assert best_trial(scores, losses.__getitem__, tolerance=1e-12) == "b"
