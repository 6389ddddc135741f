"""The experiments' search finds an optimum on its grid, and trains no run twice."""

from typing import NamedTuple

import pytest

from experiments._shared.tuning import StoredRuns, climb


class Run(NamedTuple):
    rate: int
    seed: int = 0


@pytest.mark.parametrize(
    ("scores", "start", "best"),
    [([1, 2, 3, 2, 1], 0, 2), ([1, 2, 3, 2, 1], 4, 2), ([1, 2, 3], 0, 2), ([2, 2, 2], 1, 1), ([1, 2, 0, 0, 0], 4, 1)],
)
def test_a_search_climbs_to_the_optimum_even_from_values_that_diverge(scores, start, best):
    assert climb(range(len(scores)), start, scores.__getitem__) == best


def test_all_seeds_choose_and_a_second_search_trains_nothing(tmp_path):
    scores, trained = {1: (0.5, 0.5), 2: (0.9, 0), 3: (0.1, 0.1)}, []

    def train(run):
        trained.append(run)
        return {"valid_accuracy": scores[run.rate][run.seed]}

    for _ in range(2):
        runs = StoredRuns(tmp_path / "runs.csv", Run._fields, ["valid_accuracy"], train)
        assert runs.tune(Run(2), "rate", [1, 2, 3], seeds=2) == Run(1)
        assert runs.tune(Run(2), "rate", [1, 2, 3]) == Run(2)
    assert sorted(trained) == [(rate, seed) for rate in scores for seed in (0, 1)]
