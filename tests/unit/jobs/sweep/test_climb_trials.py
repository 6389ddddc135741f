"""The climb keeps its trials. Others would open finished studies again, unless a migration stores these as ended."""

import hashlib
import json
import math
import random

from structlearn.jobs.sweep.climb import Score, make_axis, plan_climb, trial_limit


def trials(axes, outcome):
    climb = plan_climb(axes, [{}], outcome, lambda _: True)
    return [(trial.round, *trial.values.values()) for trial in climb.trials]


def random_problem(seed):
    """Return one to three keys, and a noisy valley between a cliff and a plateau."""
    chance = random.Random(seed)
    kinds = [("lr", 0.01), ("momentum", 0.9), ("width", 64), ("weight_decay", 0.001)]
    axes = [make_axis("tune", key, start) for key, start in chance.sample(kinds, chance.randint(1, 3))]
    best = {axis.key: chance.uniform(-12, 12) * chance.random() ** 2 for axis in axes}
    weights = {axis.key: 10 ** chance.uniform(-3, 0) for axis in axes}
    slant, noise, cliff = chance.choice([0, 3]), chance.choice([0, 0.003, 0.03]), chance.uniform(0, 8)

    def outcome(values):
        offsets = {axis.key: math.log2(values[axis.key] / axis.start) - best[axis.key] for axis in axes}
        if max(offsets.values()) > cliff:
            return "diverged"
        error = sum(weights[key] * offset**2 for key, offset in offsets.items()) + slant * sum(offsets.values()) ** 2
        error = min(error / 10, 2)
        return Score(round(error + noise * random.Random(f"{seed} {values}").random(), 9), at_chance=error == 2)

    return axes, outcome


def test_a_climb_has_5_trials_and_25_for_each_key():
    assert [trial_limit(keys, 1) for keys in (1, 2)] == [30, 55]


def test_the_climb_probes_beyond_a_plateau_whose_gains_grow():
    found = trials([make_axis("tune", "decay", 1e-6)], lambda at: Score(3 - 0.2 * at["decay"] + at["decay"] ** 2))
    assert [value for number, value in found if number == 3] == [1.56e-08, 1.95e-09, 6.4e-05, 0.000512]
    assert [value for number, value in found if number == 4] == [0.0041, 0.0328]


def test_the_climb_keeps_its_trials_on_many_problems():
    found = [trials(*random_problem(seed)) for seed in range(150)]
    assert hashlib.sha256(json.dumps(found).encode()).hexdigest()[:16] == "4caabb491bcd6655"


def test_the_climb_keeps_its_trials_without_verdicts_of_chance():
    def without_verdict(outcome):
        return lambda at: Score(found.value, is_judged=False) if isinstance(found := outcome(at), Score) else found

    found = [trials(axes, without_verdict(outcome)) for axes, outcome in map(random_problem, range(40))]
    assert hashlib.sha256(json.dumps(found).encode()).hexdigest()[:16] == "0813bba7cc7da52a"
