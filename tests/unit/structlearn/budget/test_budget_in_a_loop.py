"""`budget` in a user's loop: the exported model has the size, whatever the model, the optimizer and the methods."""

import copy
import re

import pytest
import torch
from budget_loops import MODELS, STEPS, UNTIL, call, count, fraction, mlp, plain_flops, prepared, problem, train
from devices import DEVICE
from prodigyopt import Prodigy
from torch import nn

import structlearn
from structlearn import methods as m

THIRD = m.budget(flops=0.3, until_step=UNTIL)


def assert_within(limit, size):
    assert 0.95 * limit <= size <= limit


def hidden_widths(model):
    return [each.out_features for each in model if isinstance(each, nn.Linear)][:-1]


@pytest.mark.parametrize(
    ("kind", "measure"),
    [(kind, "flops") for kind in MODELS]
    + [(kind, "parameters") for kind in ("mlp", "cnn without norm", "mobilenet", "lstm", "gpt2", "tied layers")],
)
def test_the_model_ends_just_below_the_budget(kind, measure):
    task = problem(kind)
    run = prepared(task, m.budget(**{measure: 0.4}, until_step=6), steps=7)
    model = train(run, run.optimizer(), task, range(7)).export_model()
    assert_within(0.4, fraction(measure, model, task))
    assert all(each.isfinite().all() for each in model.parameters())
    torch.testing.assert_close(call(model, task.inputs)[0], call(run.model.eval(), task.inputs)[0])
    if measure == "flops" and kind in {"encoder", "bert", "gpt2"}:  # by default the counter misses attention on a CPU
        assert plain_flops(model, task.inputs) <= 0.4 * plain_flops(task.model.eval(), task.inputs)


@pytest.mark.parametrize(("measure", "given", "amount"), [("flops", "5 kFLOPs", 5000 * 6), ("parameters", "2K", 2000)])
def test_an_amount_is_for_one_sample(measure, given, amount):
    task = problem()
    run = prepared(task, m.budget(**{measure: given}))
    assert_within(amount, count(measure, train(run, run.optimizer(), task).export_model(), task.inputs))


@pytest.mark.parametrize(("option", "multiple"), [(None, 8), (32, 32), (5, 5)])
def test_widths_are_multiples(option, multiple):
    task = problem()._replace(model=mlp(320, 320, 160))
    run = prepared(task, m.budget(flops=0.2, multiple_of=option, until_step=UNTIL))
    model = train(run, run.optimizer(), task).export_model()
    assert [each % multiple for each in hidden_widths(model)] == [0, 0, 0]
    assert fraction("flops", model, task) <= 0.2


def test_a_budget_that_the_model_meets_changes_nothing_and_says_so(caplog):
    task = problem()
    runs = [prepared(task, *methods) for methods in ([m.budget(flops=1.0)], [m.budget(parameters="1M")], [])]
    *models, without = (train(run, run.optimizer(), task).export_model().state_dict() for run in runs)
    for each in models:
        torch.testing.assert_close(each, without, rtol=0, atol=0)
    assert caplog.text.count("so nothing is cut for it") == 2


@pytest.mark.parametrize("trains", [True, False])
def test_units_without_effect_are_removed_first(trains):
    """Without gradients, the weights decide."""
    task = problem()._replace(model=mlp(64))
    task.model[1] = nn.Tanh()
    with torch.no_grad():
        task.model[2].weight[:, 1::2] = 0
    run = prepared(task, m.budget(flops=0.5))
    run.model[2].weight.requires_grad_(trains)
    train(run, run.optimizer(torch.optim.SGD, lr=0.0), task)
    assert torch.equal(run.model[0].weight, task.model[0].weight[::2])


@pytest.mark.parametrize("kind", ["mlp", "cnn"])
def test_importance_is_the_squared_gradient_of_a_gate_on_each_unit(kind):
    task = problem(kind)
    gates = []

    def gate(_module, _inputs, output):
        gates.append(torch.ones(output.shape[1], requires_grad=True))
        return output * gates[-1].view(-1, *[1] * (output.dim() - 2))

    gated = copy.deepcopy(task.model)
    for each in gated.modules():
        if isinstance(each, nn.ReLU):
            each.register_forward_hook(gate)
    squares = torch.cat(torch.autograd.grad(nn.functional.cross_entropy(gated(task.inputs), task.targets), gates)) ** 2
    run = prepared(task, m.budget(flops=0.5), steps=10_000)
    train(run, run.optimizer(torch.optim.SGD, lr=0.0), task, range(8))
    gathered = run.pruner.statistics()
    torch.testing.assert_close(gathered / gathered.sum(), squares / squares.sum())


# --- optimizers and other methods ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (torch.optim.AdamW, {"fused": True, "amsgrad": True}),
        (torch.optim.Adam, {"foreach": True}),
        (torch.optim.RMSprop, {"momentum": 0.5, "centered": True}),
        (torch.optim.Adagrad, {}),
        (torch.optim.Adafactor, {}),
    ],
)
def test_any_optimizer_keeps_training_after_the_cuts(make, options):
    task = problem()
    run = prepared(task, THIRD)
    optimizer = run.optimizer(make, lr=1e-3, **options)
    before = train(run, optimizer, task).export_model()
    after = train(run, optimizer, task).export_model()
    assert_within(0.3, fraction("flops", after, task))
    assert run.loss(after(task.inputs), task.targets) < run.loss(before(task.inputs), task.targets)


@pytest.mark.parametrize("loop", ["closure", "accumulation", "scaler", "fused scaler", "kept gradients"])
def test_other_forms_of_a_step_prune_the_same_units(loop):
    task = problem()
    run, reference = prepared(task, THIRD), prepared(task, THIRD)
    optimizers = [each.optimizer(torch.optim.SGD, lr=0.1, fused=loop == "fused scaler") for each in (run, reference)]
    schedulers = [torch.optim.lr_scheduler.CosineAnnealingLR(each, STEPS) for each in optimizers]
    optimizer, scaler = optimizers[0], torch.amp.GradScaler(DEVICE.type, enabled="scaler" in loop)

    def backward():
        parts = 2 if loop == "accumulation" else 1
        for inputs, targets in zip(task.inputs.chunk(parts), task.targets.chunk(parts), strict=True):
            scaler.scale(run.loss(run.model(inputs), targets) / parts).backward()

    for step in range(STEPS):
        if loop == "closure":
            optimizer.step(backward)
        else:
            backward()
            scaler.step(optimizer)
            scaler.update()
        optimizer.zero_grad(set_to_none=loop != "kept gradients")
        train(reference, optimizers[1], task, [step])
        for each in schedulers:
            each.step()
    assert run.structure.plan == reference.structure.plan
    torch.testing.assert_close(run.model.state_dict(), reference.model.state_dict())


def test_an_overflow_does_not_spoil_the_importance():
    task = problem()
    run = prepared(task, m.budget(flops=0.5), steps=10_000)
    optimizer, scaler = run.optimizer(torch.optim.AdamW, fused=True), torch.amp.GradScaler(DEVICE.type)
    for factor in [torch.inf] * 4 + [1.0] * 8:
        scaler.scale(factor * run.loss(run.model(task.inputs), task.targets)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    assert 0 < run.pruner.statistics().sum() < torch.inf


def test_an_optimizer_whose_state_cannot_be_cut_is_refused_in_its_first_step():
    task = problem()
    run = prepared(task, m.budget(flops=0.5), steps=10_000)
    with pytest.raises(ValueError, match=r"Prodigy keeps .* which cannot be cut"):
        train(run, run.optimizer(Prodigy, slice_p=2), task, [0])


OTHERS = {
    "auto": [m.auto()],
    "alrao": [m.alrao(lr_max=0.1)],
    "alrao_adam": [m.alrao_adam(lr_max=0.01)],
    "ema": [m.ema(), m.dropout(), m.clip(norm=1.0)],
    "swa": [m.swa(steps=STEPS, start=0.25), m.weight_noise()],
    "shade": [m.shade(), m.reve(), m.label_smoothing()],
    "scala": [m.scala()],
    "penalties": [m.l2_penalty(), m.group_lasso_penalty(proximal=True), m.bn_lasso_penalty()],
    "variational": [m.variational()],
}


@pytest.mark.parametrize(
    ("others", "measure"),
    [(others, "flops") for others in OTHERS] + [(others, "parameters") for others in ("alrao", "scala", "variational")],
)
def test_the_budget_holds_for_the_exported_model_whatever_methods_add(others, measure):
    """The output layer is a large part of this model, so that Alrao's copies of it would distort the count."""
    task = problem("normalized mlp")
    task.model[-1] = nn.Linear(64, 100)
    run = prepared(task, m.budget(**{measure: 0.3}, until_step=UNTIL), *OTHERS[others], batches=[task[1:]])
    model = train(run, run.optimizer(), task).export_model()
    assert_within(0.3, fraction(measure, model, task))
    assert model(task.inputs).isfinite().all()


def test_alraos_heads_can_be_dropped_between_two_cuts():
    task = problem()
    run = prepared(task, THIRD, m.alrao(lr_max=0.1))
    optimizer = run.optimizer()
    train(run, optimizer, task, range(7)).drop_heads()
    assert_within(0.3, fraction("flops", train(run, optimizer, task, range(7, STEPS)).export_model(), task))


@pytest.mark.parametrize("others", ["auto", "alrao_adam", "ema", "scala"])
@pytest.mark.usefixtures("last_batch_only")
def test_a_training_resumed_after_any_step_ends_with_the_same_bits(others):
    task = problem("normalized mlp")
    whole = prepared(task, THIRD, *OTHERS[others])
    optimizer, states = whole.optimizer(), []
    for step in range(STEPS):
        states.append(copy.deepcopy(whole.state_dict()))
        train(whole, optimizer, task, [step])
    for step in range(STEPS) if others == "ema" else (7,):
        run = prepared(task, THIRD, *OTHERS[others], steps=None)  # the saved schedule holds
        optimizer = run.optimizer()
        run.load_state_dict(states[step])
        model = train(run, optimizer, task, range(step, STEPS)).export_model()
        torch.testing.assert_close(model.state_dict(), whole.export_model().state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("kind", MODELS)
def test_any_pretrained_model_meets_the_budget_and_is_exported_without_hooks(kind):
    task = problem(kind)
    run = prepared(task, m.budget(flops=0.4, until_step=6), steps=7, trained=True)
    train(run, optimizer := run.optimizer(), task, range(3))
    with pytest.warns(UserWarning, match="cut at once"):
        assert not any(each._forward_pre_hooks for each in run.export_model().modules())
    model = train(run, optimizer, task, range(3, 7)).export_model()
    assert_within(0.4, fraction("flops", model, task))
    assert all(each.isfinite().all() for each in model.parameters())
    assert not run.inputs.replay(run.model)


def test_merging_keeps_the_function_of_a_pretrained_model():
    """Without a learning rate, only the cuts change the model."""
    task = problem()._replace(model=mlp(96), inputs=torch.randn(256, 8), targets=torch.arange(256) % 3)
    errors = []
    for trained in (True, False):
        run = prepared(task, m.budget(flops=0.5, until_step=UNTIL, distill=False), trained=trained)
        model = train(run, run.optimizer(torch.optim.SGD, lr=0.0), task).export_model()
        errors.append((model(task.inputs) - task.model(task.inputs)).square().mean())
    assert errors[0] < errors[1] / 3


def test_merging_ignores_evaluation_and_autocast(monkeypatch):
    # The teacher counts fully: its weights would amplify the rounding that this test bounds.
    monkeypatch.setattr("structlearn.regularizers.self_distillation.SHARPNESS", 0.0)
    task, models = problem("normalized mlp"), []
    for disturbed in (True, False):
        run = prepared(task, THIRD, trained=True)
        optimizer = run.optimizer()
        for _ in range(STEPS):
            run.loss(run.model.train()(task.inputs), task.targets).backward()
            if disturbed:
                run.model.eval()(task.inputs[:1])
                run.model.train()
            with torch.autocast(DEVICE.type, enabled=disturbed):
                optimizer.step()
            optimizer.zero_grad()
        models.append(run.export_model())
    torch.testing.assert_close(*(each(task.inputs) for each in models), rtol=0, atol=0.05)


@pytest.mark.parametrize("others", ["auto", "ema"])
@pytest.mark.usefixtures("last_batch_only")
def test_a_pretrained_model_resumes_with_the_same_bits_from_random_weights(others):
    task = problem("normalized mlp")
    whole = prepared(task, THIRD, *OTHERS[others], trained=True)
    state = copy.deepcopy(train(whole, optimizer := whole.optimizer(), task, range(4)).state_dict())
    train(whole, optimizer, task, range(4, STEPS))
    run = prepared(task, THIRD, *OTHERS[others], trained=False)
    optimizer = run.optimizer()
    run.load_state_dict(state)
    model = train(run, optimizer, task, range(4, STEPS)).export_model()
    torch.testing.assert_close(model.state_dict(), whole.export_model().state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("options", "has_teacher"),
    [
        ({"criterion": nn.CrossEntropyLoss()}, True),
        ({"criterion": nn.MSELoss()}, False),
        ({"criterion": nn.MSELoss(), "task": "regression"}, True),
    ],
)
def test_outputs_whose_meaning_only_a_criterion_knows_are_not_distilled(options, has_teacher):
    run = structlearn.prepare(mlp(), THIRD, example=torch.randn(2, 8), trained=True, **options)
    assert bool(run.regularizers.each) == has_teacher


def test_only_epochs_within_the_budget_can_be_the_best():
    task = problem()
    run = prepared(task, THIRD)
    optimizer = run.optimizer()
    assert train(run, optimizer, task, range(UNTIL - 1)).end_epoch(0.9)[1:] == (False, "pruning")
    assert [train(run, optimizer, task, [0]).end_epoch(score).best for score in (0.5, 0.4, 0.6)] == [True, False, True]


# --- a training that is shorter than planned, or of unknown length -------------------------------------


@pytest.mark.parametrize("source", ["batches", "auto"])
def test_an_early_export_is_cut_at_once_and_gets_new_statistics(source):
    task = problem("normalized mlp")
    methods, options = ([m.auto()], {}) if source == "auto" else ([], {"batches": [task[1:]]})
    run = prepared(task, m.budget(flops=0.3), *methods, steps=1000, **options)
    before = copy.deepcopy(train(run, run.optimizer(), task, range(3)).model.state_dict())
    with pytest.warns(UserWarning, match="has taken 3, so the exported copy is cut at once") as caught:
        model = run.export_model()
    assert [(each.filename, "BatchNorm" in str(each.message)) for each in caught] == [(__file__, False)]
    assert_within(0.3, fraction("flops", model, task))
    inputs_of_norm = copy.deepcopy(model[:4]).train()(task.inputs)
    torch.testing.assert_close(model[4].running_mean, inputs_of_norm.mean(0))
    torch.testing.assert_close(run.model.state_dict(), before, rtol=0, atol=0)


def test_an_early_export_without_data_says_that_its_statistics_are_stale():
    task = problem("normalized mlp")
    run = prepared(task, m.budget(flops=0.3), steps=1000)
    train(run, run.optimizer(), task, range(3))
    with pytest.warns(UserWarning, match=r"BatchNorm statistics .*batches="):
        run.export_model()


def test_a_loop_of_unknown_length_is_refused_in_its_first_step_unless_it_says_when_pruning_ends():
    task = problem()
    unknown, ending = (prepared(task, m.budget(flops=0.5, until_step=step), steps=None) for step in (None, 50))
    train(ending, ending.optimizer(), task, range(3))
    with pytest.raises(ValueError, match="steps="):
        train(unknown, unknown.optimizer(), task, range(1))


def test_the_number_of_steps_can_be_given_until_the_first_step(caplog):
    task = problem()
    given, before, after = (prepared(task, m.budget(flops=0.5), steps=steps) for steps in (40, None, None))
    before.set_steps(40)
    optimizers = [each.optimizer() for each in (given, before, after)]
    after.set_steps(40)
    assert given.pruner.schedule == before.pruner.schedule == after.pruner.schedule
    train(after, optimizers[2], task, [0])
    assert not caplog.messages
    with pytest.raises(RuntimeError, match="before the first step"):
        after.set_steps(50)


# --- errors --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("multiple", "left"), [(None, 1), (16, 16)])
def test_an_impossible_budget_is_refused_with_the_smallest_size_which_is_possible(multiple, left):
    task = problem()
    with pytest.raises(ValueError, match=r"parameters: 0\.001 cannot be reached") as caught:
        prepared(task, m.budget(parameters=0.001, multiple_of=multiple)).optimizer()
    smallest = re.search(r"has ([\d,]+ parameters)", str(caught.value))[1]
    assert smallest == f"{count('parameters', mlp(left, left), None):,} parameters"
    run = prepared(task, m.budget(parameters=smallest, multiple_of=multiple))
    assert hidden_widths(train(run, run.optimizer(), task).export_model()) == [left, left]
    assert "not pruned" not in str(caught.value)


def test_the_refusal_of_a_budget_names_the_largest_layer_that_cannot_be_pruned():
    fixed = [nn.Linear(8, 16), nn.Softmax(1), nn.Linear(16, 64), nn.Softmax(1)]
    run = structlearn.prepare(
        nn.Sequential(*fixed, nn.Linear(64, 4), nn.Linear(4, 3)), m.budget(flops=0.5), example=torch.ones(2, 8)
    )
    with pytest.raises(
        ValueError, match=r"above that\n  the units of 2, 0 are not pruned \(81 % of the FLOPs\): .*softmax"
    ):
        run.optimizer()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "^budget: no size is given"),
        ({"flops": 0.5, "parameters": 0.5}, "^budget: got flops and parameters"),
        ({"flops": 0.5, "latency_batch_size": 2}, "^budget: latency_batch_size is for a latency"),
        ({"flops": 0.5, "until_step": STEPS}, f"^budget: until_step: it is {STEPS}, but there are {STEPS} steps"),
        ({"flops": "2ms"}, "^budget: flops: got '2ms'; give a fraction"),
        ({"latency": 2}, "^budget: latency: got 2; give a fraction .* 2ms"),
        ({"flops": 0.5, "multiple_of": 0}, "^budget: multiple_of: got 0"),
    ],
)
def test_bad_options_are_refused_by_prepare(options, message):
    with pytest.raises(ValueError, match=message):
        prepared(problem(), m.budget(**options))


class HardCoded(nn.Sequential):
    def forward(self, x):
        return self[2](self[0](x).relu().view(-1, 16))


@pytest.mark.parametrize(
    ("model", "example", "message"),
    [
        (nn.Linear(8, 3), torch.ones(2, 8), "no unit that can be cut"),
        (mlp(), None, "give one: prepare"),
        (HardCoded(*mlp(16)), torch.ones(2, 8), "cannot be cut|no unit that can be cut"),
    ],
)
def test_a_model_that_cannot_be_pruned_is_refused_before_the_first_step(model, example, message):
    with pytest.raises(ValueError, match=message):
        structlearn.prepare(model, m.budget(flops=0.5), example=example).optimizer()
