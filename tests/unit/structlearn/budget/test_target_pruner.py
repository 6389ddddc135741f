"""The methods with a penalty, steered to a size in a user's loop; and their warning without one."""

import copy
import logging
from functools import partial
from itertools import pairwise

import pytest
import torch
from torch import nn
from torch.optim import SGD, AdamW

from structlearn import methods as m
from structlearn import prepare
from structlearn.budget.target_pruner import Reading, SteeringSchedule, strength_factor

STEPS = 120
TARGET = {"parameters": 0.3}
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(512, 12, generator=GENERATOR)
Y = (X @ torch.randn(12, 3, generator=GENERATOR)).argmax(1)
ADAMW = {"make": AdamW, "lr": 0.03, "weight_decay": 0.0}
PLAIN_SGD = {"make": SGD, "lr": 0.5}


def start(*methods, optimizer=ADAMW, batch_norm=False, steps=STEPS):
    torch.manual_seed(0)
    norm = partial(nn.BatchNorm1d, 32) if batch_norm else nn.Identity
    model = nn.Sequential(nn.Linear(12, 32), norm(), nn.ReLU(), nn.Linear(32, 32), norm(), nn.ReLU(), nn.Linear(32, 3))
    run = prepare(model, *methods, example=X[:8], steps=steps)
    run.optimizer(**optimizer)
    return run


def train(run, steps):
    """Take the given steps, and return the strength in each."""
    strengths = []
    for step in steps:
        batch = slice(step % 16 * 32, step % 16 * 32 + 32)
        strengths.append(run.pruner.strength)
        run.active_optimizer.zero_grad()
        run.loss(run.model(X[batch]), Y[batch]).backward()
        run.active_optimizer.step()
    return strengths


def size(run):
    return sum(each.numel() for each in run.export_model().parameters()) / run.pruner.limit.measure.full


CASES = {
    "scalp": lambda: start(m.scalp(target=TARGET, init_std=0.1, absorb=True)),
    "shrinknets": lambda: start(m.shrinknets(target=TARGET)),
    "norm, proximal": lambda: start(m.norm(target=TARGET), optimizer=PLAIN_SGD),
    "bn_lasso, auto": lambda: start(m.bn_lasso(target=TARGET), m.auto(), optimizer={}, batch_norm=True),
}


@pytest.mark.parametrize("case", CASES)
def test_a_method_reaches_its_target_by_half_of_the_steps_and_resumes_with_the_same_bits(case):
    whole = CASES[case]()
    strengths = train(whole, range(35))
    state = copy.deepcopy(whole.state_dict())
    strengths += train(whole, range(35, STEPS))
    assert 0.95 * 0.3 <= size(whole) <= 0.3
    assert len(set(strengths)) > 3
    assert not any(strengths[STEPS // 2 :])
    assert (whole.export_model()(X).argmax(1) == Y).float().mean() > 0.85
    resumed = CASES[case]()
    resumed.load_state_dict(state)
    assert train(resumed, range(35, STEPS)) == strengths[35:]
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("strength", [3e-6, 3.0])
def test_a_strength_that_is_three_decades_off_is_corrected_in_time(strength, caplog):
    run = start(m.norm(target=TARGET | {"until_step": 240}, strength=strength), steps=300)
    strengths = train(run, range(241))
    assert 1e-4 < [each for each in strengths if each][-1] < 0.1
    assert 0.95 * 0.3 <= size(run) <= 0.3
    assert not caplog.records


def test_a_penalty_that_is_too_slow_is_reported_and_the_size_is_met_by_its_scores(caplog):
    run = start(m.bn_lasso(target=TARGET), optimizer=ADAMW | {"lr": 1e-6}, batch_norm=True, steps=16)
    scales = run.model[1].weight
    scales.data = torch.linspace(0.5, 1.5, 32)
    train(run, range(16))
    assert 0.95 * 0.3 <= size(run) <= 0.3
    torch.testing.assert_close(scales.data, torch.linspace(0.5, 1.5, 32)[-len(scales) :], rtol=0, atol=1e-3)
    assert [each.message.partition(",")[0] for each in caplog.records] == [
        "the penalty was too slow for the target: the units that it left were 3.3 times the size"
    ]


def test_the_first_step_is_the_methods_own_and_fine_tuning_has_no_penalty():
    steered, constant = start(m.norm(target=TARGET), steps=8), start(m.norm(strength=1e-3))
    train(steered, range(1)), train(constant, range(1))
    torch.testing.assert_close(steered.model.state_dict(), constant.model.state_dict(), rtol=0, atol=0)
    train(steered, range(1, 4))
    plain = steered.export_model()
    plain.zero_grad()
    nn.functional.cross_entropy(plain(X[128:160]), Y[128:160]).backward()
    train(steered, [4])
    torch.testing.assert_close([each.grad for each in steered.model.parameters()], [e.grad for e in plain.parameters()])


def test_the_controller_raises_a_strength_that_does_nothing_and_lowers_one_that_does_too_much():
    schedule, before = SteeringSchedule(2000, 1000), Reading(475, 4.0, [10.0])
    assert strength_factor(before, Reading(500, 4.0, [10.0]), schedule) ** (len(schedule.cuts) / 2) == pytest.approx(
        1e3
    )
    assert strength_factor(before, Reading(500, 2.0, [10.0]), schedule) < 1
    assert strength_factor(before, Reading(500, 4.0, [1.0]), schedule) == 1 / 4
    for last in (1, 2, 7, 8, 161, 10**6):
        cuts = SteeringSchedule(2 * last, last).cuts
        assert cuts[-1] == last
        assert all(earlier < later for earlier, later in pairwise([0, *cuts]))


@pytest.mark.parametrize(
    "option",
    [
        {"patience": 3},
        {"until_epoch": 3},
        {"every_epochs": 2},
        {"fine_tuning": False},
        {"min_lr": 0.1},
        {"strength": 0},
    ],
)
def test_an_option_that_a_target_overrides_is_refused(option):
    with pytest.raises(ValueError, match=rf"^norm: {next(iter(option))}: got \S+ beside target"):
        start(m.norm(target=TARGET, **option))


def test_a_misspelled_key_of_a_target_is_named():
    with pytest.raises(ValueError, match=r"^norm: target has no key flop; it has: flops, parameters, "):
        m.norm(target={"flop": 0.1})


@pytest.mark.parametrize(("strength", "warned"), [(1e-5, [2]), (1e-2, [])])
def test_without_a_target_only_a_method_that_will_cut_nothing_warns_early_and_once(strength, warned, caplog):
    run, epochs = start(m.norm(strength=strength), optimizer=ADAMW | {"make": SGD, "lr": 0.1}, steps=192), []
    for epoch in range(1, 13):
        train(run, range(16))
        caplog.clear()
        run.end_epoch(0.0)
        for record in caplog.records:
            assert record.levelno == logging.WARNING
            assert record.message == (
                "norm: no unit has been removed in 2 epochs, and at the present rate none will be by epoch 12. Name a "
                "size, as in target: {parameters: 0.25}, raise strength (now 1e-05), or use the method budget"
            )
            epochs.append(epoch)
    assert epochs == warned
    assert bool(run.structure.plan) != bool(warned)


@pytest.mark.parametrize(("trained", "keeps_active"), [(True, True), (False, False)])
def test_a_forced_cut_of_a_pretrained_model_keeps_the_units_that_the_loss_needs(trained, keeps_active):
    """The units with the larger scales are never active."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(12, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 3))
    model[1].weight.data[16:], model[1].bias.data[16:] = 2.0, -20.0
    run = prepare(model, m.bn_lasso(target={"parameters": 0.5}), example=X[:8], steps=20, trained=trained)
    run.optimizer(SGD, lr=1e-4)
    train(run, range(3))
    run.load_state_dict(copy.deepcopy(run.state_dict()))
    train(run, range(3, 12))
    assert {unit < 16 for unit in run.structure.plan.keep["0"]} == {keeps_active}


def test_a_stored_reading_of_fewer_sets_is_dropped_at_loading():
    saved, resumed = (start(m.norm(target=TARGET)) for _ in range(2))
    train(saved, range(35))
    state = copy.deepcopy(saved.state_dict())
    resumed.load_state_dict(state)
    assert resumed.pruner.reading == saved.pruner.reading is not None
    state["pruner"]["reading"][-1].pop()
    resumed.load_state_dict(state)
    assert resumed.pruner.reading is None
