"""The climb takes few rounds, takes tiny gains for ties, and probes far only on plateaus."""

import math
from collections import Counter
from functools import partial

import pytest

from structlearn.arguments.tuning_messages import FlatRange
from structlearn.jobs.sweep.climb import Score, plan_climb
from tests.unit.jobs.sweep.test_climb import axis, bowl, finish_climb, noise, octaves


def first_round(*axes):
    return [tuple(trial.values.values()) for trial in plan_climb(axes, [{}], lambda _: "open", lambda _: True).trials]


def loss(function):
    """As in a study that monitors its loss, the score also breaks ties."""
    return lambda values: Score(function(*values.values()), function(*values.values()))


def tried(result, key="x"):
    return [trial.values[key] for trial in result.trials]


def test_the_first_round_reaches_a_factor_of_about_4():
    assert first_round(axis(0.01)) == [(0.01,), (0.005,), (0.02,), (0.0025,), (0.04,)]
    assert first_round(axis(0.01), axis(32, "n")) == [(0.01, 32), (0.0025, 32), (0.04, 32), (0.01, 8), (0.01, 128)]
    assert first_round(axis(0.01, factor=10)) == [(0.01,), (0.001,), (0.1,)]


@pytest.mark.parametrize("start", [1.0, 64], ids=["real", "integer"])
@pytest.mark.parametrize("cliff", [1.5, math.inf], ids=["cliff", "smooth"])
def test_one_key_takes_at_most_three_rounds_from_within_a_factor_of_8(start, cliff):
    for quarters in range(-12, 13):
        best = start * 2 ** (quarters / 4)
        if isinstance(start, int) and start > 4 * cliff * best:
            continue  # no integer is scouted that far
        result = finish_climb(
            [axis(start)], loss(lambda x, best=best: 2 + octaves(x, best) ** 2 if x < cliff * best else math.inf)
        )
        assert result.trials[-1].round <= 3, best
        assert octaves(result.winner["x"], best) < 0.35


def test_two_keys_take_few_rounds():
    rounds = 0
    for x, y in [(0.15, 3), (6, 5), (1.2, 0.3), (2.5, 0.9), (0.2, 0.2)]:
        result = finish_climb([axis(1.0), axis(1.0, "y")], bowl(x=x, y=y))
        rounds += result.trials[-1].round
        assert max(octaves(result.winner["x"], x), octaves(result.winner["y"], y)) < 0.26
    assert rounds <= 18


@pytest.mark.parametrize("keys", [2, 4, 8])
def test_a_round_grows_linearly_with_the_keys(keys):
    best = {f"k{index}": 1.7 ** (index % 5 - 2) for index in range(keys)}
    result = finish_climb([axis(1.0, key) for key in best], bowl(**best))
    assert max(Counter(trial.round for trial in result.trials).values()) <= 3 * keys + 7
    assert all(octaves(result.winner[key], best[key]) < 0.51 for key in best)


def test_among_several_keys_an_integer_grows_by_single_steps_after_the_first_round():
    result = finish_climb([axis(1.0), axis(8, "n")], bowl(x=1, n=256))
    assert (result.winner["n"], max(tried(result, "n"))) == (256, 512)


@pytest.mark.parametrize("offset", [4.7047777, -0.9], ids=["minimized", "maximized"])
@pytest.mark.parametrize("low", [None, 1e-5])
def test_a_key_whose_best_value_is_0_ends_where_its_gains_are_ties(offset, low):
    result = finish_climb([axis(0.01, low=low)], loss(lambda x: offset + 1.5 * x))
    (flat,) = result.flat_ranges
    assert (flat.side, flat.low, result.edges) == ("below", min(tried(result)), ())
    assert 1e-5 < 1.5 * flat.high / abs(offset) < 2e-4
    assert flat.low < result.winner["x"] <= flat.high
    assert len(result.trials) <= 16


def noisy_climbs(axes, function, deviation):
    return [
        finish_climb(axes, lambda at, seed=seed: Score(function(at["x"]) + deviation * noise(seed, at)))
        for seed in range(40)
    ]


@pytest.mark.parametrize("low", [None, 1e-5])
def test_a_key_whose_effect_fades_into_slight_noise_mostly_gets_a_flat_range_and_no_edge(low):
    results = noisy_climbs([axis(0.01, low=low)], lambda x: 4.7 + 1.5 * x, 0.001)
    flats = [flat for result in results for flat in result.flat_ranges]
    assert len(flats) > len(results) / 2
    assert all(flat.side == "below" and 1.5 * flat.high < 0.001 * 4.7 for flat in flats)
    assert sum(bool(result.edges) for result in results) <= 2


@pytest.mark.parametrize(
    ("bounds", "function", "deviation"),
    [
        ({"high": 0.08}, lambda x: 4.7 - 0.06 * x, 0.001),
        ({"low": 0.00125}, lambda x: 4.7 + 0.002 * math.log2(x), 0.001),
        ({}, lambda x: 4.7 + 0.005 * math.log2(x), 0.01),
    ],
    ids=["toward max", "toward min", "much noise"],
)
def test_a_slope_in_the_noise_seldom_passes_for_a_flat_range(bounds, function, deviation):
    flats = [
        flat for result in noisy_climbs([axis(0.01, **bounds)], function, deviation) for flat in result.flat_ranges
    ]
    # A few trials can tie by luck.
    assert sum(abs(function(flat.high) - function(flat.low)) > deviation for flat in flats) <= 2


def test_no_flat_range_is_reported_if_nothing_has_learned():
    result = finish_climb([axis(0.01)], lambda at: Score(2.3 + 1e-6 * noise(0, at), at_chance=True))
    assert (result.winner, [edge.kind for edge in result.edges], result.flat_ranges) == ({"x": 0.01}, ["chance"], ())


@pytest.mark.parametrize(
    ("start", "function"),
    [
        (1e-6, lambda x: 3 + 0.03 * ((x / 0.1) ** 2 - 2 * x / 0.1)),
        (1e-8, lambda x: 2.3 - min(1, 10 * x) + max(0, x - 0.1)),
    ],
    ids=["parabola", "ramp"],
)
def test_tiny_gains_that_grow_lead_off_a_plateau(start, function):
    result = finish_climb([axis(start)], loss(function))
    assert octaves(result.winner["x"], 0.1) < 0.51
    assert result.flat_ranges == ()


def test_a_flat_range_can_lie_above_or_in_one_of_two_keys():
    result = finish_climb([axis(1.0), axis(1.0, "y")], loss(lambda x, y: 3 + octaves(x, 2) ** 2 + max(0, 4 - y)))
    assert (result.winner, result.flat_ranges) == ({"x": 2, "y": 4}, (FlatRange("y", "above", 4, 2050),))


def test_rounding_does_not_lead_away_from_the_start():
    result = finish_climb([axis(0.01, high=1)], lambda values: Score(3 + 1e-6 * noise(0, values)))
    assert (result.winner, result.edges) == ({"x": 0.01}, ())
    assert result.flat_ranges == (FlatRange("x", "both", 1.95e-5, 1),)


@pytest.mark.parametrize("scale", [1e-12, 1e6])
def test_the_unit_of_the_score_changes_no_trial(scale):
    plain, scaled = (
        finish_climb([axis(1.0)], loss(lambda x, unit=unit: unit * (1 + octaves(x, 20) ** 2))) for unit in (1, scale)
    )
    assert plain == scaled


def test_a_tie_with_a_bound_close_by_is_still_an_edge():
    result = finish_climb([axis(1.0, low=0.249)], loss(lambda x: 100 + x))
    assert (result.winner, [edge.kind for edge in result.edges], result.flat_ranges) == ({"x": 0.249}, ["bound"], ())


@pytest.mark.parametrize("start", [0.0025, 0.01, 0.04])
@pytest.mark.parametrize("erratic", [0, 0.03], ids=["level", "erratic"])
def test_a_sharp_minimum_is_not_left_for_far_probes(start, erratic):
    def sharp(x):
        if x <= 0.01:
            return 4.5 + 0.1 * octaves(x, 0.01)
        return 4.5 + min(0.2, 0.17 * octaves(x, 0.01)) + erratic * (x == 0.04)

    result = finish_climb([axis(start)], loss(sharp))
    assert result.winner == {"x": 0.01}
    assert max(octaves(value, 0.01) for value in tried(result)) <= 4


@pytest.mark.parametrize("y_limit", [math.inf, 0.1], ids=["one is too high", "both are"])
def test_a_start_that_diverges_lowers_all_keys_only_if_one_is_not_enough(y_limit):
    best = {"x": 0.02, "y": min(1, y_limit / 4)}
    result = finish_climb(
        [axis(1.0), axis(1.0, "y")], lambda at: "diverged" if at["x"] > 0.1 or at["y"] > y_limit else bowl(**best)(at)
    )
    assert ({"x": 0.0156, "y": 0.0156} in [trial.values for trial in result.trials]) == (y_limit < 1)
    assert all(octaves(result.winner[key], best[key]) < 0.51 for key in best)


@pytest.mark.parametrize("too_high", [20, 60, 500])
def test_without_verdicts_a_climb_leaves_a_plateau_of_failed_trainings(too_high):
    def training(seed, at):
        if at["x"] > 4 * too_high:
            return "diverged"
        accuracy = 0.11 + 0.01 * noise(seed, at) if at["x"] > 4 else max(0.1, 0.9 - 0.02 * math.log2(at["x"]) ** 2)
        return Score(-accuracy, is_judged=False)

    winners = [finish_climb([axis(float(too_high))], partial(training, seed)).winner["x"] for seed in range(30)]
    assert all(0.5 <= winner <= 2 for winner in winners)


def test_without_verdicts_a_true_peak_costs_two_more_trials():
    def count(**verdict):
        return len(finish_climb([axis(1.0)], lambda at: Score(1 + math.log(at["x"]) ** 2, **verdict)).trials)

    assert count(is_judged=False) == count() + 2
