"""The rule of halving, against plain forms of the published algorithms and against its promises."""

import itertools
import random

import pytest

from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.search.halving.promotion import Trial, apply_halving_rule

THIRDS = Halving()


def arrive(rule: Halving, trial: Trial, curve, ends: int | None = None) -> None:
    """Train a run up to its rung, or to an earlier end. `curve` gives the score of each epoch."""
    ends = ends or trial.epochs
    trial.epoch, trial.until = min(trial.until, ends), 0
    trial.state = "done" if trial.epoch == ends else "paused"
    trial.scores = [curve[epoch] for epoch in (*rule.rungs(trial.epoch), trial.epoch)]


def waiting(name: str, accuracy: float, loss: float = 1.0, **more) -> Trial:
    """A run of nine epochs at the first rung; its setting is its name's first letter."""
    return Trial(name, name[0], 9, **{"epoch": 1, "scores": [(accuracy, loss)]} | more)


def curves_of(draw: random.Random, names, epochs: int) -> dict:
    return {name: [(draw.random(), draw.random()) for _ in range(epochs + 1)] for name in names}


@pytest.mark.parametrize(("epochs", "rungs"), [(2, []), (3, [2]), (18, [2, 6]), (19, [2, 6, 18])])
def test_rungs_grow_by_the_factor_and_lie_before_the_end(epochs, rungs) -> None:
    assert Halving(from_epochs=2).rungs(epochs) == rungs


@pytest.mark.parametrize("factor", [2, 3, 4])
def test_every_decision_is_that_of_asha_by_brute_force(factor) -> None:
    """Workers end in any order. A run may go on if fewer than n // factor of the n at its rung are better."""
    rule, ladder = Halving(factor=factor), [factor**level for level in range(4)]
    for seed in range(20):
        draw = random.Random(seed)
        curves = curves_of(draw, map(str, range(draw.randint(1, 70))), ladder[-1])
        trials = {name: Trial(name, name, ladder[-1]) for name in curves}
        workers, busy = draw.randint(1, 9), []
        while True:
            expected = {name: each.until or 1 for name, each in trials.items() if each.until or not each.epoch}
            for rung, following in itertools.pairwise(ladder):
                there = [name for name, each in trials.items() if each.epoch >= rung]
                closed = not expected  # nothing trains, and nothing is promoted below
                for name in there:
                    better = sum(curves[other][rung] > curves[name][rung] for other in there)
                    if trials[name].epoch == rung and better < max(len(there) // factor, closed):
                        expected[name] = following
            due = apply_halving_rule(rule, trials.values()).due
            assert due == expected
            assert list(due.values()) == sorted(due.values(), reverse=True)
            for name in [name for name in due if name not in busy][: workers - len(busy)]:
                trials[name].until = due[name]
                busy.append(name)
            if not busy:
                break
            name = busy.pop(draw.randrange(len(busy)))
            arrive(rule, trials[name], curves[name])


def test_runs_that_arrive_together_are_halved_as_in_the_synchronous_algorithm() -> None:
    curves = curves_of(random.Random(0), map(str, range(81)), 81)
    trials, left = {name: Trial(name, name, 81) for name in curves}, list(curves)
    for rung in (1, 3, 9, 27, 81):
        assert list(apply_halving_rule(THIRDS, trials.values()).due.items()) == [(name, rung) for name in left]
        for name in left:
            trials[name].until = rung
            arrive(THIRDS, trials[name], curves[name])
        left = sorted(left, key=lambda name: curves[name][rung], reverse=True)[: len(left) // 3]
    assert apply_halving_rule(THIRDS, trials.values()).due == {}
    assert sum(trial.epoch for trial in trials.values()) == 81 + 4 * 54


def test_whatever_befalls_the_others_a_sound_run_reaches_its_end_with_all_its_seeds() -> None:
    for seed in range(200):
        draw = random.Random(seed)
        rule = Halving(factor=draw.randint(2, 4), from_epochs=draw.randint(1, 3))
        lengths, seeds = [draw.choice([2, 10, 30, 30]) for _ in range(draw.randint(1, 12))], range(draw.randint(1, 3))
        trials = {f"{a}-{b}": Trial(f"{a}-{b}", str(a), epochs) for a, epochs in enumerate(lengths) for b in seeds}
        curves = curves_of(draw, trials, 30)
        while due := apply_halving_rule(rule, trials.values()).due:
            trial = trials[draw.choice(list(due))]
            assert due[trial.id] > trial.epoch
            if not trial.until:
                trial.until = due[trial.id]
            elif (fate := draw.choice(["", "", "", "fails", "diverges", "stops"])) == "fails":
                trial.state, trial.until = "failed", 0
            else:
                arrive(rule, trial, curves[trial.id], trial.epoch + 1 if fate else None)
                trial.scores[-1] = None if fate == "diverges" else trial.scores[-1]
        if sound := [trial for trial in trials.values() if not trial.out and trial.scores[-1]]:
            assert {trial.setting for trial in sound} - {trial.setting for trial in sound if not trial.done}, seed


def test_seeds_go_on_together_by_their_mean_when_all_have_arrived() -> None:
    others = [waiting("a0", 0.9), waiting("a1", 0.1), waiting("c0", 0.3), waiting("c1", 0.3), waiting("b0", 0.6)]
    assert apply_halving_rule(THIRDS, [*others, Trial("b1", "b", 9, until=1)]).due == {"b1": 1}
    assert apply_halving_rule(THIRDS, [*others, waiting("b1", 0.6)]).due == {"b0": 3, "b1": 3}
    assert apply_halving_rule(THIRDS, [*others, Trial("b1", "b", 9, state="failed")]).due == {"b0": 3}


def test_a_new_seed_goes_as_far_as_its_setting_has_come() -> None:
    old = [waiting("a0", 0.9, epoch=9, state="done"), waiting("b0", 0.1)]
    assert apply_halving_rule(THIRDS, [*old, Trial("a1", "a", 9), Trial("b1", "b", 9)]).due == {"a1": 9, "b1": 1}


def test_ties_go_to_the_lower_loss_and_never_depend_on_the_order() -> None:
    for trials in itertools.permutations([waiting("a", 0.5, 2.0), waiting("b", 0.5), waiting("c", 0.5)]):
        assert apply_halving_rule(THIRDS, trials).due == {"b": 3}


def test_the_metric_decides() -> None:
    trials = [waiting("a", 0.9, 2.0), waiting("b", 0.5, 1.0)]
    assert apply_halving_rule(THIRDS, trials).due == {"a": 3}
    assert apply_halving_rule(Halving(metric="valid_loss"), trials).due == {"b": 3}


@pytest.mark.parametrize("fate", [{"state": "cancelled"}, {"state": "done", "epoch": 2, "scores": [(0.9, 1.0), None]}])
def test_a_run_that_fails_or_diverges_later_leaves_its_place_to_the_next(fate) -> None:
    assert apply_halving_rule(THIRDS, [waiting("a", 0.9, **fate), waiting("b", 0.5), waiting("c", 0.4)]).due == {"b": 3}


def test_a_run_that_has_stopped_early_keeps_its_place_at_later_rungs() -> None:
    found = apply_halving_rule(THIRDS, [waiting("a", 0.9, state="done"), waiting("b", 0.5), waiting("c", 0.4)])
    assert found.due == {}
    assert [len(rung.ranked) for rung in found.rungs] == [3, 1, 1]
