"""`strength: auto` in a user's loop."""

import copy
import math

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from structlearn import methods as m
from structlearn.interfaces.process_group import Collectives

ALL = m.shade(strength="auto"), m.l2_penalty(strength="auto"), m.dropout(rate="auto")
ALONE = Collectives(DEVICE)
FEATURES = 32


def samples(count, seed):
    generator = torch.Generator().manual_seed(seed)
    classes = torch.arange(count) % 3
    return 0.8 * (torch.arange(20) % 3 == classes[:, None]) + torch.randn(count, 20, generator=generator), classes


TRAIN, VALID = samples(64, 0), samples(500, 1)


def prepared(*methods, **options):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(20, FEATURES), nn.ReLU(), nn.Linear(FEATURES, 3))
    run = structlearn.prepare(net, *methods, example=TRAIN[0][:2], **options)
    run.optimizer() if m.auto() in methods else run.optimizer(torch.optim.AdamW, lr=0.02)
    return run


def step(run, batch=TRAIN, model=None):
    outputs = (model or run.model).train()(batch[0])
    (loss := run.loss(outputs, batch[1])).backward()
    run.active_optimizer.step()
    run.active_optimizer.zero_grad()
    return float(loss.detach()), float(cross_entropy(outputs.detach(), batch[1]))


@torch.no_grad()
def validate(run):
    loss = float(run.loss(run.model.eval()(VALID[0]), VALID[1]))
    run.end_epoch(-loss, valid_loss=loss)
    return loss


def report_gap(run, gap):
    """Report two validations whose loss falls a lot; the running gap is then half of `gap`."""
    run.auto_strength.update(1000.0, 1000.0, ALONE)
    run.auto_strength.update(1.0, 1.0 + gap, ALONE)


def test_the_noise_of_dropout_is_twice_the_running_gap():
    run = prepared(m.dropout(rate="auto"), samples=1000)
    gap = 50 / 1000
    for train_loss, valid_loss, counted in [(3.0, 3.0, 0.05), (0.6, 1.0, 0.4), (0.9, 0.8, 0.05), (-9.0, 1.0, 9.0)]:
        assert run.strengths == {"dropout_rate": pytest.approx(2 * gap / (1 + 2 * gap))}
        run.auto_strength.update(train_loss, valid_loss, ALONE)
        gap = (gap + counted) / 2
    assert run.state_dict()["auto_strength"]["history"]["gap"] == pytest.approx(gap)


def test_noise_is_limited_by_how_far_the_validation_loss_has_fallen():
    run, rates = prepared(m.dropout(rate="auto"), samples=1000), []
    for valid_loss in (2.0, 2.1, 1.9, 2.5):
        run.auto_strength.update(1.0, valid_loss, ALONE)
        rates.append(run.strengths["dropout_rate"])
    assert [rate / (1 - rate) / 2 for rate in rates] == pytest.approx([0.05, 0, 0.1, 0.1])


def test_dropout_drops_at_its_rate_and_keeps_the_mean():
    run, seen = prepared(m.dropout(rate="auto")), []
    report_gap(run, 0.5)
    run.model[2].register_forward_hook(lambda _, inputs, __: seen.append(inputs[0]))
    run.model[2](torch.ones(5000, FEATURES))
    assert run.strengths["dropout_rate"] == pytest.approx(1 / 3)
    assert seen[0].unique().tolist() == pytest.approx([0, 1.5])
    assert float(seen[0].mean()) == pytest.approx(1, abs=0.01)


def test_shades_term_becomes_the_gap_and_has_the_gradient_of_that_fixed_strength():
    run = prepared(m.shade(strength="auto"))
    before = copy.deepcopy(run.model.state_dict())
    loss, task_loss = step(run)
    assert loss == task_loss
    run.end_epoch(0.0, valid_loss=task_loss + 0.6)
    fixed = prepared(m.shade(strength=run.strengths["shade_strength"]))
    for each in (run, fixed):
        each.model.load_state_dict(before)
        (loss := each.loss(each.model(TRAIN[0]), TRAIN[1])).backward()
        assert float(loss.detach()) == pytest.approx(task_loss + 0.3, rel=1e-5)
    torch.testing.assert_close(run.model[0].weight.grad, fixed.model[0].weight.grad)


def test_regularizers_share_the_pressure_and_have_limits():
    run = prepared(*ALL[1:])
    report_gap(run, 0.4)
    assert run.strengths == pytest.approx({"dropout_rate": 0.2 / 1.2, "penalty_strength": 0})
    run.auto_strength.update(100.0, 200.0, ALONE)
    assert run.strengths["dropout_rate"] == 0.7


def test_a_term_that_vanishes_does_not_get_an_unbounded_strength():
    run, found = prepared(ALL[0]), []
    for term in (3.0, 1e-9):
        run.regularizers.each[0].last_term = term
        run.auto_strength.update(1.0, 2.0, ALONE)
        found.append(run.strengths["shade_strength"])
    assert found == pytest.approx([0.5 / 3, 0.75 / 0.1])


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_loss_that_is_not_finite_changes_nothing(loss):
    run = prepared(*ALL, samples=64)
    step(run)
    before = run.strengths
    run.end_epoch(0.0, valid_loss=loss)
    assert run.strengths == before


def test_batches_without_labels_do_not_widen_the_gap():
    run = prepared(ALL[2])
    for _ in range(2):
        for targets in (TRAIN[1], torch.full_like(TRAIN[1], -100)):
            run.loss(run.model(TRAIN[0]), targets)
        run.end_epoch(0.0, valid_loss=cross_entropy(run.model(TRAIN[0]), TRAIN[1]).item())
    assert run.state_dict()["auto_strength"]["history"]["gap"] == 0


@pytest.mark.parametrize("method", [ALL[0], ALL[2]], ids=lambda each: each.name)
def test_it_lowers_the_validation_loss_of_a_model_that_overfits(method):
    losses = []
    regularized = prepared(method, samples=64)
    if method.name == "shade":  # the guard all but stops it, with three samples for each input and a falling score
        without_guard(regularized)
    for run in (prepared(), regularized):
        for _ in range(60):
            step(run)
            loss = validate(run)
        losses.append(loss)
    assert losses[1] < 0.9 * losses[0]


def test_shade_keeps_the_accuracy_of_a_model_that_memorizes_its_samples():
    accuracies = []
    for run in (prepared(), prepared(ALL[0], samples=64), without_guard(prepared(ALL[0], samples=64))):
        for _ in range(200):
            step(run)
            validate(run)
        accuracies.append(float((run.model(VALID[0]).argmax(1) == VALID[1]).float().mean()))
    plain, guarded, unguarded = accuracies
    assert unguarded + 0.02 < plain < guarded + 0.01


def test_fresh_samples_get_little_dropout():
    run = prepared(ALL[2])
    for number in range(100):
        step(run, samples(128, 10 + number))
        if number % 20 == 19:
            validate(run)
    assert run.strengths["dropout_rate"] < 0.15  # the mean of 500 validation losses is uncertain by 0.04


@pytest.mark.parametrize("stop", [4, 6, 7])
def test_a_resumed_loop_has_the_same_bits(stop):
    def train(run, actions):
        for number in actions:
            torch.manual_seed(number)
            validate(run) if number % 4 == 3 else step(run)
        return run

    options = (*ALL, m.auto())
    whole, resumed = train(prepared(*options, samples=64), range(16)), prepared(*options, samples=64)
    resumed.load_state_dict(copy.deepcopy(train(prepared(*options, samples=64), range(stop)).state_dict()))
    assert train(resumed, range(stop, 16)).strengths == whole.strengths
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:.*should not be instantiated:DeprecationWarning")  # torch.compile does that
def test_new_strengths_do_not_recompile_the_model():
    run, graphs = prepared(ALL[0], ALL[2]), []
    torch.compiler.reset()
    model = torch.compile(run.model, backend=lambda graph, _: graphs.append(graph) or graph)
    counts = []
    for gap in (0.1, 0.2, 0.3, 0.4):
        step(run, model=model)
        report_gap(run, gap)
        counts.append(len(graphs))
    assert counts[-1] == counts[1] > 0


def test_a_loop_that_reports_no_validation_loss_is_told():
    run = prepared(ALL[2])
    step(run)
    with pytest.raises(ValueError, match=r"auto sets dropout_rate from .* run.end_epoch\(score, valid_loss=...\)"):
        run.end_epoch(0.5)
    with pytest.warns(UserWarning, match="dropout_rate was never adjusted"):
        run.export_model()
    validate(run)
    assert not any(each._forward_pre_hooks for each in run.export_model().modules())


def test_the_state_of_a_fixed_strength_is_refused():
    with pytest.raises(ValueError, match="auto for no strength, and this training for dropout_rate"):
        prepared(ALL[2]).load_state_dict(prepared(m.dropout()).state_dict())


@pytest.mark.parametrize(
    ("method", "option"), [(m.reve, "strength"), (m.group_lasso_penalty, "strength"), (m.alrao, "weight_decay")]
)
def test_auto_is_refused_where_it_loses_or_was_not_measured(method, option):
    with pytest.raises(ValueError, match="auto is for the regularizers shade and dropout, the penalties l1"):
        method(**{option: "auto"})


def with_decay(optimizer, **options):
    torch.manual_seed(0)
    run = structlearn.prepare(nn.Sequential(nn.Linear(20, FEATURES), nn.ReLU(), nn.Linear(FEATURES, 3)))
    run.optimizer(optimizer, lr=0.01, weight_decay="auto", **options)
    return run


def report_rise(run):
    """Report a gap of 0.2 with a falling loss, then with one that has risen by half of 15 %: the pressure is 0.225."""
    run.auto_strength.update(1.8, 2.0, ALONE)
    assert list(run.strengths.values()) == [0]
    run.auto_strength.update(1.95, 2.15, ALONE)
    return 3 * 0.5 * 0.15


@pytest.mark.parametrize("method", [m.l1_penalty, m.l2_penalty])
def test_a_penalty_waits_for_a_rise_and_then_has_the_pressure_that_autograd_finds(method):
    run = prepared(method(strength="auto"))
    pressure, weights = report_rise(run), [run.model[0].weight, run.model[2].weight]
    gradients = torch.autograd.grad(run.acting[0].value(), weights)
    assert sum(float((g * w.detach()).sum()) for g, w in zip(gradients, weights, strict=True)) == pytest.approx(
        pressure
    )


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW])
def test_weight_decay_has_the_pressure_of_the_equivalent_penalty_and_spares_biases(optimizer):
    run = with_decay(optimizer, decay="weights")
    run.loss(run.model(TRAIN[0]), TRAIN[1]).backward()
    run.active_optimizer.step()
    pressure, (weights, biases) = report_rise(run), run.active_optimizer.param_groups
    # After one step, Adam's denominator is the gradient's magnitude.
    squares = [
        each.detach() ** 2 * (each.grad.abs() if optimizer is torch.optim.AdamW else 1) for each in weights["params"]
    ]
    assert weights["weight_decay"] * sum(float(each.sum()) for each in squares) == pytest.approx(pressure, rel=1e-4)
    assert (weights["weight_decay"], biases["weight_decay"]) == (run.strengths["weight_decay"], 0)


def test_an_unknown_kind_of_decay_and_two_automatic_penalties_are_refused():
    with pytest.raises(ValueError, match=r'weight_decay="auto" is for SGD, .* got Adadelta'):
        with_decay(torch.optim.Adadelta)
    with pytest.raises(ValueError, match="two penalties have"):
        prepared(m.l1_penalty(strength="auto"), m.l2_penalty(strength="auto"))


def test_no_number_makes_weight_decay_automatic():
    run = structlearn.prepare(nn.Linear(2, 2))
    run.optimizer(weight_decay=1e-20)
    assert not run.strengths


def without_guard(run):
    """Let the strengths follow the whole gap, as a baseline for the guard."""
    run.auto_strength._guard.safe_gap = lambda _knob, gap, _samples, _rise: gap
    return run


def allowed_fractions(method, train_losses, scores, **options):
    """Return each strength after the first as a fraction of the unguarded one."""
    rise = 0.0 if method.name == "shade" else 1.0  # a penalty waits for one
    guarded, unguarded = prepared(method, **options), without_guard(prepared(method, **options))
    found = []
    for run in (guarded, unguarded):
        step(run)
        strengths = []
        for number, (train_loss, score) in enumerate(zip(train_losses, scores, strict=True)):
            run.adjust_strengths(score, 2.0 + rise * number, train_loss)
            strengths += run.strengths.values()
        found.append(strengths[1:])
    return [strength / full for strength, full in zip(*found, strict=True)]


@pytest.mark.parametrize("method", ALL[:2], ids=lambda method: method.name)
@pytest.mark.parametrize("best", [0.8, 80.0, -2.0])
def test_a_strength_fades_while_the_score_is_below_its_best_and_returns_with_it(method, best):
    scores = [best - shortfall * abs(best) for shortfall in (0, 0, 0.01, math.nan, 0.03, -0.01)]
    assert allowed_fractions(method, [1.0] * 6, scores) == pytest.approx([1, 0.5, 0.5, 0, 1])


def test_shade_fades_for_good_as_the_validation_loss_rises():
    run, fractions = prepared(ALL[0]), []
    run.regularizers.each[0].last_term = 1.0
    for valid_loss in (2.0, 2.15, 2.0, 2.4, 1.9):
        run.adjust_strengths(0.5, valid_loss, 1.0)
        fractions.append(run.strengths["shade_strength"] / run.state_dict()["auto_strength"]["history"]["gap"])
    assert fractions == pytest.approx([1, 0.5, 0.5, 0, 0])


def test_a_best_score_of_zero_has_no_tolerance():
    assert allowed_fractions(ALL[0], [1.0] * 3, [0.0, 0.0, -1e-9]) == [1, 0]


def test_a_score_that_falls_with_the_training_loss_vetoes_shade_but_no_penalty():
    train_losses, scores = [1.0, 0.9, 0.8, 0.85], [0.7, 0.6, 0.5, 0.495]
    assert allowed_fractions(ALL[0], train_losses, scores) == [0, 0, 0]
    assert allowed_fractions(ALL[1], train_losses, scores) == pytest.approx([1, 1, 0.5])


@pytest.mark.parametrize("method", ALL[:2], ids=lambda method: method.name)
def test_the_gap_counts_as_at_most_ten_times_the_lowest_training_loss_unless_that_is_negative(method):
    fractions = allowed_fractions(method, [1.0, 0.001, 0.5, -0.1], [0.5] * 4)
    assert fractions == pytest.approx([0.01 / 0.75, 0.01 / 0.875, 1])


@pytest.mark.parametrize(("count", "fraction"), [(20, 0.01), (100, 0.25), (200, 1), (5000, 1)])
def test_shade_is_weaker_with_fewer_than_ten_samples_for_each_input(count, fraction):
    assert allowed_fractions(ALL[0], [1.0] * 2, [0.5] * 2, samples=count) == pytest.approx([fraction])


def test_shade_counts_the_inputs_of_a_kernel_and_assumes_500_samples():
    net = nn.Sequential(nn.Conv2d(4, 2, 5), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten(), nn.Linear(32, 3))
    run = structlearn.prepare(net, ALL[0], example=torch.zeros(2, 4, 8, 8))
    run.regularizers.each[0].last_term = 0.5
    run.adjust_strengths(0.5, 2.0, 1.0)
    assert run.strengths["shade_strength"] == pytest.approx((500 / (10 * 100)) ** 2)


def test_a_loop_keeps_its_guard_through_a_restart_and_a_resume():
    run = prepared(ALL[0])
    for score in (0.9, 0.8):
        run.start_again()
        step(run)
        run.end_epoch(score, valid_loss=2.0)
        assert run.strengths["shade_strength"] > 0
    resumed = prepared(ALL[0])
    resumed.load_state_dict(copy.deepcopy(run.state_dict()))
    step(resumed)
    resumed.end_epoch(0.7, valid_loss=2.0)
    assert resumed.strengths["shade_strength"] == 0


def floor_warning_after(method, losses, samples=100_000):
    """Return the warning after validations with these (validation, training) losses, and a resume."""
    run = prepared(method, samples=samples)
    for valid_loss, train_loss in losses:
        step(run)
        run.adjust_strengths(0.5, valid_loss, train_loss)
    resumed = prepared(method, samples=samples)
    resumed.load_state_dict(copy.deepcopy(run.state_dict()))
    return resumed.auto_strength.floor_warning()


@pytest.mark.parametrize("method", ALL, ids=lambda method: method.name)
def test_a_strength_that_has_stayed_at_its_floor_is_named(method):
    augmented, overfitted = [(1.0, 1.5), (0.8, 1.2), (0.9, 1.1)], [(1.0, 1.5), (0.8, 0.7), (0.9, 0.5)]
    (name,) = prepared(method).strengths
    assert name in floor_warning_after(method, augmented)
    assert name in floor_warning_after(method, [*augmented, (0.9, 0.5)])  # the last validation comes too late
    assert not floor_warning_after(method, [*overfitted, (0.9, 1.5)])


def test_one_noisy_validation_does_not_hide_the_floor():
    assert floor_warning_after(ALL[0], [(1.0, 1.5), (1.0, 0.97), *[(1.0, 1.2)] * 10])


def test_a_floor_that_regularizes_by_itself_gets_no_warning():
    assert not floor_warning_after(ALL[0], [(1.0, 1.5)] * 3, samples=200)


def test_a_loop_warns_of_the_floor_once(caplog):
    run = prepared(ALL[0], samples=100_000)
    for _ in range(3):
        step(run)
        run.end_epoch(0.5, valid_loss=0.1)
        run.export_model()
    assert sum("shade_strength" in message for message in caplog.messages) == 1
