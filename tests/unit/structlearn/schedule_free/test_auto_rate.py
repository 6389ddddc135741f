"""`auto` in a user's loop: the rate that it chooses, recovery from divergence, and resuming."""

import copy
import io
import logging

import pytest
import torch
from devices import DEVICE
from torch import nn
from torch.nn.functional import cross_entropy

import structlearn
from structlearn import methods as m
from structlearn.schedule_free import AutoRate
from structlearn.schedule_free.auto_rate import BACKOFF, MAX_RECOVERIES, SNAPSHOT_EVERY
from structlearn.schedule_free.gradient_checks import CHECK_EVERY, PROBE_EVERY, PROBE_STEPS

INPUTS = 10 * torch.randn(8, 16, 24, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[..., :3].argmax(-1)


def network(*, batch_norm=False):
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Linear(24, 48), nn.BatchNorm1d(48) if batch_norm else nn.Identity(), nn.ReLU(), nn.Linear(48, 3)
    )


def prepared(*methods, model=None, **options):
    run = structlearn.prepare(model or network(), *(methods or [m.auto()]), **options)
    run.optimizer()
    return run


def hook(run):
    return next(each for each in run.acting if isinstance(each, AutoRate))


def train(run, until, *, bad=(), backward=None):
    """Train up to a step. The steps in `bad`, counted from 1, get a batch of NaN."""
    for step in range(hook(run).steps + 1, until + 1):
        inputs, classes = INPUTS[step % 8] * (torch.nan if step in bad else 1), CLASSES[step % 8]
        run.active_optimizer.zero_grad()
        if backward is None:
            run.loss(run.model(inputs), classes).backward()
        else:
            backward(run, inputs, classes)
        run.active_optimizer.step()
    return run


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


# --- the rate ----------------------------------------------------------------------------------------------


def test_accumulated_batches_equal_one_large_batch():
    def in_halves(run, inputs, classes):
        for half, its_classes in zip(inputs.chunk(2), classes.chunk(2), strict=True):
            (run.loss(run.model(half), its_classes) / 2).backward()

    accumulated, whole = train(prepared(), 12, backward=in_halves), train(prepared(), 12)
    assert accumulated.learning_rate == pytest.approx(whole.learning_rate, rel=1e-4)


def test_a_grad_scaler_changes_nothing_and_its_skipped_steps_are_no_divergence():
    run, scaler = prepared(model=network(batch_norm=True)), torch.amp.GradScaler(DEVICE.type)
    for step in [*range(1, 8), None, *range(8, 17)]:
        inputs = INPUTS[0] * torch.nan if step is None else INPUTS[step % 8]
        scaler.scale(run.loss(run.model(inputs), CLASSES[(step or 0) % 8])).backward()
        scaler.step(run.active_optimizer)
        scaler.update()
        run.active_optimizer.zero_grad()
    expected = train(prepared(model=network(batch_norm=True)), 16)
    assert run.learning_rate == expected.learning_rate
    assert run.export_model()(INPUTS[0]).equal(expected.export_model()(INPUTS[0]))


def pretrained():
    model = network()
    model[0].weight.data += 0.1 * torch.randn(48, 1) * torch.randn(24)
    return model


def test_weights_that_are_loaded_before_the_first_step_count_as_the_initial_ones():
    run = prepared()
    run.model.load_state_dict(pretrained().state_dict())
    assert_same(train(run, 8).model, train(prepared(model=pretrained()), 8).model)


def test_there_is_no_learning_rate_before_the_optimizer():
    with pytest.raises(RuntimeError, match=r"call run\.optimizer"):
        _ = structlearn.prepare(network(), m.auto()).learning_rate


def test_healthy_training_from_a_zero_head_learns_and_only_states_its_rate(caplog):
    caplog.set_level(logging.INFO, "structlearn")
    model = network()
    nn.init.zeros_(model[3].weight)
    run = train(prepared(model=model), PROBE_STEPS + 2 * CHECK_EVERY)
    (message,) = caplog.messages
    assert message.startswith("auto: chose the learning rate 0.015 to 0.029 for new layers: the whole model\n")
    assert run.export_model()(INPUTS).argmax(-1).equal(CLASSES)


# --- recovery ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("bad", [1, 6])
def test_a_bad_batch_before_the_first_snapshot_returns_to_the_initial_state(bad, caplog):
    noticed = PROBE_EVERY * (-(-bad // PROBE_EVERY) + 1)
    run = train(prepared(model=network(batch_norm=True)), noticed, bad={bad})
    initial = network(batch_norm=True)
    initial[1].num_batches_tracked += noticed
    torch.testing.assert_close(run.state_dict()["model"], initial.state_dict(), rtol=0, atol=0)
    assert run.learning_rate == train(prepared(model=network(batch_norm=True)), noticed).learning_rate / BACKOFF
    assert caplog.messages == [
        (
            f"auto: training had diverged by step {noticed}; it continues from the weights of step 0, with the lower "
            f"learning rate {run.learning_rate:.2g}"
        )
    ]
    train(run, 40)
    assert len(caplog.messages) == 1  # no measurement of the discarded weights is left
    assert cross_entropy(run.export_model()(INPUTS[0]), CLASSES[0]) < cross_entropy(initial(INPUTS[0]), CLASSES[0])


@pytest.mark.parametrize("factor", [torch.nan, 1e6])
def test_exploded_weights_return_to_the_average_of_the_last_snapshot(factor, caplog):
    run = train(prepared(), SNAPSHOT_EVERY)
    good = run.export_model()
    train(run, 2 * SNAPSHOT_EVERY - 2)  # the next snapshot is due before the explosion is noticed
    run.model[3].weight.data *= -factor
    train(run, 2 * SNAPSHOT_EVERY + PROBE_EVERY)
    assert_same(run.model, good)
    assert f"from the weights of step {SNAPSHOT_EVERY}," in caplog.text


def test_a_divergence_in_the_last_steps_does_not_reach_the_result(caplog):
    run = train(prepared(), SNAPSHOT_EVERY)
    good = run.export_model()
    train(run, SNAPSHOT_EVERY + 2, bad={SNAPSHOT_EVERY + 1})
    assert_same(run.export_model(), good)
    with torch.no_grad():
        assert run.model.eval()(INPUTS).equal(good(INPUTS))
    assert run.model.train()[0].weight.isnan().any()
    assert "evaluation and export use the last good weights" in caplog.text


@pytest.mark.parametrize("step", range(8, 8 + PROBE_EVERY))
def test_a_recovery_at_the_end_of_an_epoch_leaves_no_bad_measurement_behind(step):
    run = train(prepared(), step, bad={step})
    run.end_epoch(0.5)
    assert hook(train(run, 24)).recoveries == 1


def test_the_usual_norm_is_measured_and_never_falls():
    run = prepared()
    norms = [hook(train(run, checks * CHECK_EVERY)).health.usual_norm for checks in (2, 3, 4)]
    assert 0 < norms[0] <= norms[1] <= norms[2]


def test_it_gives_up_and_says_so_once(caplog):
    train(prepared(), 80, bad=range(81))
    assert [each.levelname for each in caplog.records] == ["WARNING"] * MAX_RECOVERIES + ["ERROR"]
    assert "this is the last attempt" in caplog.messages[-2]
    assert f"gives up after {MAX_RECOVERIES} recoveries; check the data" in caplog.messages[-1]


def test_the_last_good_state_follows_a_cut():
    model = network(batch_norm=True)
    model[1].weight.data[:8] = 0.01
    run = prepared(m.auto(), m.bn_lasso(strength=0.0, threshold=0.3), model=model, example=INPUTS[0])
    assert train(run, 2).end_epoch(0.5).changed
    train(run, 8, bad={3})
    assert run.model[0].weight.shape == (40, 24)
    assert sorted(run.model[0].weight.tolist()) == sorted(model[0].weight[8:].tolist())
    assert train(run, 12).export_model()(INPUTS[0]).isfinite().all()


# --- resuming ----------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("last_batch_only")
@pytest.mark.parametrize("make", [lambda: network(batch_norm=True), pretrained], ids=["batch_norm", "pretrained"])
def test_a_training_that_is_resumed_again_and_again_ends_with_the_same_bits(make):
    """It stops in the probe, with a bad measurement pending, at a recovery, at a snapshot, and after the probe."""
    bad, end = {70}, 226
    whole = train(prepared(model=make()), end, bad=bad)
    run = prepared(model=make())
    for stop in (0, 2, 4, 9, 64, 71, 73, 76, 199, 200, 210, end):
        torch.save(train(run, stop, bad=bad).state_dict(), file := io.BytesIO())
        run = prepared(model=network(batch_norm=make is not pretrained))
        run.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert hook(run).health == hook(whole).health
    assert hook(run).health.recoveries == 1
    assert_same(run.model, whole.model)
    assert_same(run.export_model(), whole.export_model())


def test_a_training_can_load_an_earlier_state_or_its_own():
    run = train(prepared(), 6)
    earlier = copy.deepcopy(run.state_dict())
    run.load_state_dict(run.state_dict())
    expected = train(prepared(), 12).export_model()
    assert_same(train(run, 12).export_model(), expected)
    run.load_state_dict(earlier)
    assert_same(train(run, 12).export_model(), expected)
