"""The climb finds the best values of known functions, whatever the order of its results."""

import math
import random
from functools import partial

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.climb import Score, make_axis, plan_climb, trial_limit


def axis(start, key="x", **options):
    return make_axis("tune", key, start, **options)


def finish_climb(axes, outcome, listed=({},), is_valid=lambda _: True):
    result = plan_climb(axes, listed, outcome, is_valid)
    assert result.is_ended
    assert (
        len({repr(trial.values) for trial in result.trials})
        == len(result.trials)
        <= trial_limit(len(axes), len(listed))
    )
    return result


def octaves(value, best):
    return abs(math.log2(value / best))


def bowl(**best):
    return lambda values: Score(sum(octaves(values[key], best[key]) ** 2 for key in best))


def noise(seed, values):
    return random.Random(f"{seed} {sorted(values.items())}").gauss(0, 1)


def training(seed, marks_chance=True):
    """Return an error rate that is best at x = 1, diverges above 3, and is at chance below 0.02."""

    def outcome(values):
        if values["x"] > 3:
            return "diverged"
        error = min(0.9, 0.1 + 0.025 * octaves(values["x"], 1) ** 2)
        return Score(error + 0.003 * noise(seed, values), at_chance=marks_chance and error == 0.9)

    return outcome


@pytest.mark.parametrize("seed", range(8))
def test_neither_the_order_of_results_nor_further_ones_change_the_trials(seed):
    generator = random.Random(seed)
    axes = [axis(10 ** generator.uniform(-3, 2)), axis(generator.choice([0.9, 3, 0.1]), "y")]
    listed = [{"name": "a"}, {"name": "b"}]

    def truth(values):
        return "cancelled" if noise(-seed - 1, values) > 1.5 else training(seed)(values)

    whole = finish_climb(axes, truth, listed)
    known = [trial.values for trial in whole.trials if generator.random() < 0.3]
    while True:
        result = plan_climb(axes, listed, lambda at: truth(at) if at in known else "open", lambda _: True)
        assert all(trial in whole.trials for trial in result.trials)
        if result.is_ended:
            break
        waiting = [trial.values for trial in result.trials if trial.values not in known]
        known.extend(generator.sample(waiting, generator.randint(1, len(waiting))))
    assert result == whole


@pytest.mark.parametrize("start", [1e-5, 0.001, 0.03, 1.0, 5.0, 100.0, 1e4])
def test_it_leaves_plateaus_and_divergence_in_few_rounds(start):
    for seed in range(5):
        result = finish_climb([axis(start)], training(seed))
        assert octaves(result.winner["x"], 1) < 0.8
        assert result.trials[-1].round <= 9
        assert not result.edges


def test_it_mostly_leaves_a_noisy_plateau_that_is_not_marked():
    winners = [finish_climb([axis(0.001)], training(seed, marks_chance=False)).winner["x"] for seed in range(40)]
    assert sum(octaves(winner, 1) < 0.8 for winner in winners) >= 32


def test_it_finds_a_narrow_range_between_chance_and_divergence():
    def outcome(values):
        return "diverged" if values["x"] > 5 else Score(0.1) if values["x"] > 2.5 else Score(0.9, at_chance=True)

    assert 2.5 < finish_climb([axis(0.1)], outcome).winner["x"] <= 5


def test_a_key_without_effect_near_its_start_is_probed_further():
    def outcome(values):
        return Score(octaves(values["x"], 1) ** 2 + min(9, octaves(values["y"], 0.1) ** 2))

    assert octaves(finish_climb([axis(1.0), axis(1e-4, "y")], outcome).winner["y"], 0.1) < 0.5


def test_its_stride_grows_on_a_long_slope():
    result = finish_climb([axis(0.001)], bowl(x=1))
    assert octaves(result.winner["x"], 1) < 0.26
    assert result.trials[-1].round <= 7


def test_it_follows_a_diagonal_valley_in_which_no_neighbor_is_better():
    def outcome(values):
        x, y = math.log2(values["x"]), math.log2(values["y"])
        return Score(10 * (x - y) ** 2 + 0.1 * (x + y - 10) ** 2)

    winner = finish_climb([axis(1.0), axis(1.0, "y")], outcome).winner
    assert winner["x"] == winner["y"]
    assert octaves(winner["x"], 32) < 0.51  # half a step


@pytest.mark.parametrize("start", [1e-3, 1e-2])
def test_a_momentum_does_not_run_along_with_a_rate_that_is_too_low(start):
    """Both lengthen the steps, and the noise hides the slope of the ridge on which their product is best."""

    def outcome(seed, values):
        memory = 0.1 / (1 - values["momentum"])
        error = octaves(values["lr"] * memory**0.8, 1) ** 2 + 0.1 * octaves(memory, 1)
        return Score(error + 0.2 * noise(seed, values))

    for seed in range(10):
        winner = finish_climb([axis(start, "lr"), axis(0.9, "momentum")], partial(outcome, seed)).winner
        assert winner["momentum"] < 0.98


@pytest.mark.parametrize("effect", [0, 0.001], ids=["on the loss alone", "on the score"])
def test_a_key_with_next_to_no_effect_is_probed_but_not_followed(effect):
    result = finish_climb(
        [axis(1.0), axis(0.1, "y")], lambda at: Score(octaves(at["x"], 2) ** 2 + effect * at["y"], at["y"])
    )
    assert result.winner["x"] == 2
    near, probes = 7, 6
    assert len({trial.values["y"] for trial in result.trials}) <= near + probes
    assert not result.edges


def test_a_neighbor_that_passes_chance_by_luck_does_not_end_the_scouting():
    def outcome(values):
        if values["x"] > 0.03:
            return bowl(x=1)(values)
        return Score(89) if values["x"] == 0.002 else Score(90, at_chance=True)

    assert octaves(finish_climb([axis(0.001)], outcome).winner["x"], 1) < 0.26


def test_four_keys_reach_their_best_values():
    best = {"a": 0.1, "b": 7, "c": 1.4, "d": 0.3}
    winner = finish_climb([axis(1.0, key) for key in best], bowl(**best)).winner
    assert all(octaves(winner[key], best[key]) < 0.5 for key in best)


@pytest.mark.parametrize(("start", "factor", "best"), [(32, 2, 192), (64, 2, 1), (1, 1.2, 5), (2, 2, 3)])
def test_integers_stay_whole(start, factor, best):
    result = finish_climb([axis(start, factor=factor)], bowl(x=best))
    assert all(type(trial.values["x"]) is int and trial.values["x"] >= 1 for trial in result.trials)
    assert (result.winner, result.edges) == ({"x": best}, ())


@pytest.mark.parametrize("best", [0.3, 0.8, 0.99, 0.9995])
def test_a_momentum_stays_below_one(best):
    result = finish_climb([axis(0.9)], lambda values: Score(octaves(1 / values["x"] - 1, 1 / best - 1)))
    assert all(0 < trial.values["x"] < 1 for trial in result.trials)
    assert octaves(1 - result.winner["x"], 1 - best) < 0.3


@pytest.mark.parametrize(
    ("key", "start", "high"),
    [("optimizer.lr", 0.95, None), ("weight_decay", 0.9, None), ("x", 0.8, None), ("x", 0.9, 9)],
)
def test_other_values_near_one_can_pass_it(key, start, high):
    assert octaves(finish_climb([axis(start, key, high=high)], bowl(**{key: 3})).winner[key], 3) < 0.26


@pytest.mark.parametrize(
    ("start", "assumed", "switch", "other"),
    [
        (0.9, "fraction", {"high": 2}, "plain"),
        (0.8, "plain", {"high": 1}, "fraction"),
        (1, "integer", {"start": 1.0}, "plain"),
    ],
)
def test_an_assumed_scale_is_reported_and_has_a_switch(start, assumed, switch, other):
    assert axis(start, "my_key").scale == assumed
    assert "my_key" in axis(start, "my_key").assumption
    assert axis(**{"start": start} | switch).scale == other


def test_a_small_start_assumes_nothing():
    assert not axis(0.1, high=1).assumption


def test_values_are_short_and_do_not_depend_on_the_bounds():
    positions = range(-3, 4)
    assert [axis(0.01).value_at(at) for at in positions] == [0.00354, 0.005, 0.00707, 0.01, 0.0141, 0.02, 0.0283]
    assert [axis(0.9).value_at(at) for at in positions] == [0.717, 0.8, 0.859, 0.9, 0.9293, 0.95, 0.9646]
    assert [axis(64, low=3, high=999).value_at(at) for at in positions] == [24, 32, 48, 64, 96, 128, 192]


def test_a_tie_is_broken_by_the_loss():
    assert finish_climb([axis(1.0)], lambda values: Score(0.0, octaves(values["x"], 8))).winner == {"x": 8}


def test_each_listed_setting_gets_its_own_best_value():
    listed = [{"best": 0.25}, {"best": 16}]
    result = finish_climb(
        [axis(1.0)], lambda values: Score(octaves(values["x"], values["best"]) + 1 / values["best"]), listed
    )
    assert result.winner == {"best": 16, "x": 16}
    assert {"best": 0.25, "x": 0.25} in [trial.values for trial in result.trials]


def test_a_winner_at_a_bound_or_beside_invalid_values_is_noted():
    result = finish_climb(
        [axis(0.1, high=1), axis(1.0, "y")], bowl(x=50, y=1e-3), is_valid=lambda values: values["y"] >= 0.25
    )
    assert result.winner == {"x": 1, "y": 0.25}
    assert all(trial.values["x"] <= 1 and trial.values["y"] >= 0.25 for trial in result.trials)
    assert [(edge.kind, edge.name, edge.value) for edge in result.edges] == [("bound", "x", 1), ("invalid", "y", 0.25)]


def test_a_search_that_ends_at_its_limit_says_so():
    axes = [axis(1, factor=1.01)]
    result = finish_climb(axes, lambda values: Score(-values["x"]))
    assert len(result.trials) == trial_limit(len(axes), 1)
    assert result.edges[0].kind == "limit"


@pytest.mark.parametrize("outcome", ["diverged", "cancelled", Score(math.nan)])
def test_a_search_without_any_score_ends_without_a_winner(outcome):
    result = finish_climb([axis(0.1), axis(32, "n")], lambda _: outcome)
    assert result.winner is None
    assert max(trial.values["n"] for trial in result.trials) <= 128
    assert (len(result.trials) == 5) == (outcome == "cancelled")


def test_a_search_without_valid_values_has_no_trial():
    assert finish_climb([axis(0.1)], bowl(x=1), is_valid=lambda _: False).trials == ()


@pytest.mark.parametrize(
    ("start", "options", "word"),
    [
        *((start, {}, "start") for start in (0, 0.0, -1, None, "auto", True, math.nan, math.inf, [1], 10**400)),
        *((1.0, {"factor": factor}, "factor") for factor in (1, 0.5, "2", math.inf)),
        (1.0, {"low": 2}, "below its min"),
        (1.0, {"high": 0.5}, "above its max"),
        (1.0, {"low": 2, "high": 1}, "min below the max"),
        (1.0, {"low": -1}, "min"),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_bad_options_are_refused(start, options, word):
    with pytest.raises(ConfigError, match=f"tune: x: .*{word}"):
        axis(start, **options)
