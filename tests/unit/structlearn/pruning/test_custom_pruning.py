"""Custom criteria and pruners, and the check of hooks, in a user's loop."""

import pytest
import torch
from devices import host_waits
from own_pruning import Gradual, active_share, taylor
from torch import nn

import structlearn
from structlearn import methods
from structlearn.budget import baseline_criteria
from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.method import Method
from structlearn.pruning.unit_tensors import UnitTensors
from structlearn.regularizers import Regularizer
from structlearn.regularizers.parameter_state import ParameterStateHook
from structlearn.structure import Structure


def start(*given, lr=0.0):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3))
    inputs, targets = torch.randn(64, 6), torch.randint(3, (64,))
    run = structlearn.prepare(model, *given, example=inputs[:2], steps=8, trained=False)
    optimizer = run.optimizer(torch.optim.SGD, lr=lr)

    def train(steps=3):
        for _ in range(steps):
            optimizer.zero_grad()
            run.loss(run.model(inputs), targets).backward()
            optimizer.step()

    nn.functional.cross_entropy(model(inputs), targets).backward()
    return run, train, model, inputs


def halve(criterion, **options):
    return methods.budget(flops=0.5, criterion=criterion, **options)


def test_each_row_holds_the_tensors_of_one_unit():
    model = nn.Sequential(
        nn.Conv2d(2, 5, 3), nn.BatchNorm2d(5), nn.ReLU(), nn.Conv2d(5, 4, 3), nn.Flatten(), nn.Linear(16, 3)
    ).eval()
    nn.init.normal_(model[1].weight)
    inputs = torch.randn(7, 2, 6, 6)
    tensors = UnitTensors(Structure(model, inputs))
    model(inputs).sum().backward()
    assert tensors.rows("0", "weights").equal(model[0].weight.flatten(1))
    assert tensors.rows("0", "scales").equal(model[1].weight[:, None])
    assert tensors.rows("0", "outgoing", gradients=True).equal(model[3].weight.grad.transpose(0, 1).flatten(1))
    assert tensors.rows("3", "outgoing").equal(model[5].weight.T.reshape(4, 12))
    activations = tensors.activations(lambda: model(inputs))
    torch.testing.assert_close(activations["0"], model[:3](inputs).transpose(0, 1))
    torch.testing.assert_close(activations["3"], model[:4](inputs).transpose(0, 1).flatten(2))


@pytest.mark.parametrize("kind", ["weights", "gradients", "activations", "norm"])
def test_a_budget_keeps_the_units_with_the_highest_scores(kind):
    method = {
        "weights": halve(lambda weights, column: weights[:, column].abs(), criterion_options={"column": 2}),
        "gradients": halve(taylor),
        "activations": halve(active_share),
        "norm": halve("norm"),
    }[kind]
    run, train, model, inputs = start(method)
    train()
    weight = model[0].weight
    scores = {
        "weights": weight[:, 2].abs(),
        "gradients": (weight * weight.grad).sum(1).abs(),
        "activations": (model[0](inputs) > 0).sum(0),
        "norm": torch.linalg.vector_norm(weight, 1, dim=1),
    }[kind]
    kept = scores.argsort(descending=True, stable=True)[:8].sort().values
    assert run.export_model()[0].weight.equal(weight[kept])


def test_the_built_in_criteria_give_each_group_the_same_sum():
    weights = torch.tensor([[10.0, -20.0], [0.0, 10.0]])
    assert baseline_criteria.norm(weights).tolist() == [0.75, 0.25]
    assert baseline_criteria.norm(0 * weights).tolist() == [0, 0]
    first, second = baseline_criteria.random("first", weights), baseline_criteria.random("second", weights)
    assert float(first.sum()) == pytest.approx(1)
    assert not first.equal(second)


def test_the_random_criterion_follows_the_seed_and_leaves_the_global_generator_alone():
    kept = []
    for seed in (1, 1, 2):
        run, train, _, _ = start(halve("random"))
        state = torch.manual_seed(seed).get_state()
        train()
        kept.append(run.export_model()[0].weight)
        assert torch.get_rng_state().equal(state)
    assert kept[0].equal(kept[1])
    assert not kept[0].equal(kept[2])


def test_a_built_in_criterion_takes_no_options():
    with pytest.raises(ValueError, match="criterion_options"):
        start(halve("norm", criterion_options={"p": 2}))


@pytest.mark.parametrize(
    ("criterion", "words"),
    [
        (lambda weights: weights.sum(0), r"shape \(6,\) for the 16 units"),
        (lambda weights: weights.tolist(), "returned list"),
        (lambda weight: weight, "choose among weights"),
        (lambda scales: scales, "none for the units of 0"),
        (lambda gradients, activations: gradients * activations, "different batches"),
    ],
)
def test_a_criterion_that_cannot_work_is_refused_before_training(criterion, words):
    with pytest.raises(ValueError, match=words):
        start(halve(criterion))


@pytest.mark.parametrize(
    ("criterion", "words"),
    [
        (lambda weights: weights.sum(1).sqrt(), "NaN"),
        (lambda gradients: gradients.sum(1).sqrt(), "NaN"),
        (lambda weights: -weights.norm(dim=1), "returned -"),
    ],
)
def test_bad_scores_cut_nothing(criterion, words):
    run, train, *_ = start(halve(criterion))
    with pytest.raises(RuntimeError, match=words):
        train()
    assert not run.plan


def test_a_diverged_model_is_not_the_fault_of_the_criterion():
    run, train, *_ = start(halve(lambda weights: weights.norm(dim=1)), lr=1e30)
    train()
    assert run.model[0].out_features == 8


@pytest.mark.parametrize("method", [lambda: halve(taylor, until_step=4), Gradual], ids=["criterion", "pruner"])
def test_scoring_in_a_step_does_not_wait_for_the_device(method):
    run, train, *_ = start(method())
    train(2)
    with host_waits() as waits, torch.profiler.profile(acc_events=True) as profile:
        run.pruner.before_step()
    operators = {event.name for event in profile.events()}
    assert "aten::square" in operators
    assert not waits
    assert not operators & {"aten::item", "aten::nonzero"}


def pruner_with(**hooks):
    return type("Own", (structlearn.CustomPruner,), hooks)()


def test_a_pruner_zeroes_and_then_removes_the_units_that_it_names():
    pruner = pruner_with(
        after_epoch=lambda self, _: self.zero_units("0", [1]),
        plan=lambda _, epoch: {"0": [5, 1, 2]} if epoch == 2 else None,
    )
    run, train, model, _ = start(pruner)
    train()
    ends = [run.end_epoch(score) for score in (0.9, 0.5)]
    assert [(end.changed, end.best) for end in ends] == [(False, True), (True, True)]
    assert not run.model[0].weight[0].any()
    assert run.model[0].weight[1:].equal(model[0].weight[[2, 5]])
    assert not run.end_epoch(0.4).best


@pytest.mark.parametrize(
    "plan", [[0], {"2": [0]}, {"0": []}, {"0": [16]}, {"0": [-1]}, {"0": [1, 1]}, {"0": [0.5]}, {"0": [True]}, {"0": 3}]
)
def test_a_bad_plan_names_the_pruner(plan):
    run, train, *_ = start(pruner_with(plan=lambda *_: plan))
    train(1)
    with pytest.raises(RuntimeError, match=r"Own\.plan"):
        run.end_epoch(0.5)


def test_a_loop_resumes_a_pruner_with_its_state():
    (run, train, *_), (resumed, train_resumed, *_) = start(Gradual(), lr=0.1), start(Gradual(), lr=0.1)
    train()
    run.end_epoch(0.5)
    resumed.load_state_dict(run.state_dict())
    train()
    train_resumed()
    assert resumed.pruner.custom.sums["0"].equal(run.pruner.custom.sums["0"])


def nothing(*_):
    pass


def method_with(**hooks):
    return type("Own", (Method,), hooks)()


def regularizer_with(**hooks):
    return method_with(attach=lambda _, model, __: type("Term", (Regularizer,), hooks)(model))


@pytest.mark.parametrize(
    ("method", "words"),
    [
        (pruner_with(), "never cut"),
        (pruner_with(plan=lambda _: None), r"plan\(self, epoch\)"),
        (pruner_with(plan=nothing, after_epochs=nothing), "did you mean after_epoch"),
        (pruner_with(plan=nothing, state_dict=nothing), "needs both"),
        (method_with(prune=nothing), "CustomPruner"),
        (method_with(atach=nothing), "did you mean attach"),
        (regularizer_with(after_backward=nothing), "StepHook"),
        (regularizer_with(parameter_state={"0.bias": {"start": 1.0}}), r"shape \(16,\)"),
        (method_with(act=lambda *_: type("Hook", (StepHook,), {"befor_step": nothing})()), "did you mean before_step"),
    ],
)
def test_a_hook_that_cannot_be_called_is_refused(method, words):
    with pytest.raises(ValueError, match=words):
        start(method)


def test_the_parameter_state_of_a_regularizer_starts_on_the_device_of_its_parameter():
    model = nn.Linear(2, 3, device="meta")
    regularizer = type("Term", (Regularizer,), {"loss": nothing})(model)
    regularizer.parameter_state["bias"] = {"start": torch.zeros(3)}
    ParameterStateHook(model, regularizer)
    assert regularizer.parameter_state["bias"]["start"].is_meta


def test_helpers_may_look_like_hooks_and_optional_hooks_may_be_missing():
    calls = []
    regularizer = regularizer_with(loss=lambda self, _: self.on_batch(), on_batch=lambda _: calls.append("loss"))
    type(regularizer).act = lambda *_: type("Duck", (), {"after_step": lambda *_: calls.append("step")})()
    run, train, *_ = start(regularizer, methods.budget(flops=0.5))
    train()
    assert calls == ["loss", "step"] * 3
    assert run.export_model()[0].out_features == 8
