"""What a user changes after `prepare` has the effect that it has in plain PyTorch."""

import copy

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import SGD, AdamW, lr_scheduler

import structlearn
from structlearn import methods as m
from structlearn.training.user_loop import late_parameters

INPUTS = torch.randn(40, 32, 6, generator=torch.Generator().manual_seed(0))
CLASSES = INPUTS[..., :3].argmax(-1)


def network(seed=0, *, frozen=False, width=16):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(6, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 3))
    model[:4].requires_grad_(not frozen)
    return model


def started(*methods, model=None, **options):
    run = structlearn.prepare(model or network(), *methods, example=INPUTS[0], seed=0, steps=len(INPUTS))
    run.optimizer(**options)
    return run


def train(run, steps=range(12), between=lambda _: None):
    for step in steps:
        run.loss(run.model.train()(INPUTS[step]), CLASSES[step]).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
        between(step)
    return run


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


# --- unfreezing and adding parameters ----------------------------------------------------------------------


def test_unfrozen_layers_train_as_in_plain_pytorch_with_its_decay_and_schedule():
    plain = network(frozen=True)
    biases = [parameter for parameter in plain.parameters() if parameter.dim() == 1]
    weights = [parameter for parameter in plain.parameters() if parameter.dim() == 2]
    optimizer = AdamW([{"params": weights}, {"params": biases, "weight_decay": 0}], lr=0.01, weight_decay=0.5)
    run = started(m.ema(), model=network(frozen=True), make=AdamW, lr=0.01, weight_decay=0.5, decay="weights")
    for model, stepper in (plain, optimizer), (run.model, run.active_optimizer):
        scheduler = lr_scheduler.CosineAnnealingLR(stepper, 12)
        for step in range(12):
            model[2].requires_grad_(step >= 4)
            model[0].requires_grad_(step >= 8)
            cross_entropy(model(INPUTS[step]), CLASSES[step]).backward()
            stepper.step()
            stepper.zero_grad()
            scheduler.step()
    assert_same(run.model, plain)


def unfreeze(run):
    run.model.requires_grad_()


def unfreeze_and_add(run):
    added = [parameter for parameter in run.model.parameters() if not parameter.requires_grad]
    run.model.requires_grad_()
    run.active_optimizer.add_param_group({"params": added})


@pytest.mark.parametrize("change", [unfreeze, unfreeze_and_add])
@pytest.mark.parametrize("method", [m.auto(), m.schedule_free(), m.alrao(), m.ema()], ids=lambda method: method.name)
@pytest.mark.parametrize("is_repeated", [False, True], ids=["unfrozen after the load", "unfrozen from the start"])
def test_late_parameters_learn_and_resume(method, change, is_repeated):
    whole = train(started(method, model=network(frozen=True)), range(6))
    change(whole)
    weights, state = copy.deepcopy([train(whole, range(6, 12)).model.state_dict(), whole.active_optimizer.state_dict()])
    assert not whole.export_model()[0].weight.equal(network()[0].weight)
    run = started(method, model=network(frozen=not is_repeated))
    run.model.load_state_dict(weights)
    run.active_optimizer.load_state_dict(state)
    unfreeze(run)
    assert_same(train(run, range(12, 24)).export_model(), train(whole, range(12, 24)).export_model())


def test_a_script_that_adds_its_group_again_before_the_load_resumes_exactly():
    whole, run = (started(m.auto(), model=network(frozen=True)) for _ in range(2))
    unfreeze_and_add(train(whole, range(6)))
    weights, state = copy.deepcopy([train(whole).model.state_dict(), whole.active_optimizer.state_dict()])
    unfreeze_and_add(run)
    run.model.load_state_dict(weights)
    run.active_optimizer.load_state_dict(state)
    assert_same(train(run).export_model(), train(whole).export_model())


def test_an_added_group_with_an_ordinary_rate_gets_that_of_auto():
    runs = [train(started(m.auto(), model=network(frozen=True)), range(6)) for _ in range(2)]
    for run in runs:
        unfreeze_and_add(run)
    runs[0].active_optimizer.param_groups[1]["lr"] = 1e-4
    assert_same(*(train(run).export_model() for run in runs))


def test_unfrozen_layers_are_left_to_another_optimizer_that_trains_them():
    run = train(started(m.ema(), model=network(frozen=True)), range(2))
    trunk = SGD(run.model[:4].requires_grad_().parameters(), lr=0.0)
    train(run, range(2), lambda _: trunk.step())
    before = run.model[0].weight.clone()
    train(run, range(4), lambda _: trunk.step())
    assert run.model[0].weight.equal(before)


def test_an_optimizer_of_the_user_keeps_the_parameters_that_it_was_given():
    run = structlearn.prepare(network(frozen=True), m.ema())
    run.begin(SGD(run.model[4].parameters(), lr=0.1))
    unfreeze(run)
    assert train(run).model[0].weight.equal(network()[0].weight)


def test_alrao_refuses_a_parameter_outside_its_model():
    with pytest.raises(ValueError, match="give it an optimizer of its own"):
        started(m.alrao()).active_optimizer.add_param_group({"params": nn.Parameter(torch.ones(2))})


# --- schedulers --------------------------------------------------------------------------------------------


def by_hand(optimizer):
    def set_rate(step=0):
        for group in optimizer.param_groups:
            group["lr"] = 1e-4 * (step + 2)

    set_rate(-1)
    return set_rate


def stepping(scheduler):
    return lambda _: scheduler.step()


SCHEDULES = {
    "one cycle": lambda optimizer: stepping(lr_scheduler.OneCycleLR(optimizer, 0.003, total_steps=41)),
    "exponential": lambda optimizer: stepping(lr_scheduler.ExponentialLR(optimizer, 0.5)),
    "by hand": by_hand,
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_leftover_scheduler_changes_nothing_in_auto_and_is_mentioned_once(name, caplog):
    run, expected = started(m.auto(decay="weights")), train(started(m.auto(decay="weights")))
    train(run, between=SCHEDULES[name](run.active_optimizer))
    assert_same(run.export_model(), expected.export_model())
    assert run.learning_rate == expected.learning_rate
    assert run.active_optimizer.param_groups[0]["lr"] < 0.01
    (message,) = caplog.messages
    assert "scheduler" in message


def test_a_group_of_auto_can_be_frozen_or_get_a_fraction_of_the_rate(caplog):
    moves = []
    for factor in (1.0, 0.25, 0.0):
        run = started(m.auto(decay="weights"))
        run.active_optimizer.param_groups[1]["lr"] = factor
        moves.append(train(run, range(1)).model[4].bias - network()[4].bias)
    torch.testing.assert_close(moves[1], moves[0] / 4, rtol=0.01, atol=0)
    assert not moves[2].any()
    assert not caplog.messages


@pytest.mark.parametrize(("name", "warnings"), [("one cycle", 1), ("by hand", 1), ("exponential", 0)])
def test_alrao_warns_of_a_rate_in_place_of_a_factor(name, warnings, caplog):
    run = started(m.alrao())
    train(run, between=SCHEDULES[name](run.active_optimizer))
    assert ["is a factor on all of them" in message for message in caplog.messages] == [True] * warnings


# --- a loss that does not pass through run.loss ------------------------------------------------------------


def with_own_loss(criterion, *, scale=1.0, model=None):
    run = started(m.auto(), model=model or network())
    for step in range(12):
        (scale * criterion(run.model(INPUTS[step]), step)).backward()
        for parameter in run.model.parameters():
            parameter.grad /= scale  # as a GradScaler does
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    return run


CRITERIA = {
    "mean": lambda outputs, step: cross_entropy(outputs, CLASSES[step]),
    "summed cross-entropy": lambda outputs, step: cross_entropy(outputs, CLASSES[step], reduction="sum"),
    "summed squares": lambda outputs, step: mse_loss(outputs, INPUTS[step, :, :3], reduction="sum"),
    "tiny": lambda outputs, step: 1e-4 * cross_entropy(outputs, CLASSES[step]),
}


@pytest.mark.parametrize("scale", [1.0, 65536.0])
@pytest.mark.parametrize("name", CRITERIA)
def test_auto_trains_a_loss_of_the_user_like_that_of_run_loss(name, scale, caplog):
    expected = structlearn.prepare(network(), m.auto(), criterion=CRITERIA[name])
    optimizer = expected.optimizer()
    for step in range(12):
        expected.loss(expected.model(INPUTS[step]), step).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert_same(with_own_loss(CRITERIA[name], scale=scale).export_model(), expected.export_model())
    assert not caplog.messages


def test_gradients_that_are_part_of_the_loss_work_while_auto_counts_rows():
    run = started(m.auto())
    for step in range(12):
        inputs = INPUTS[step].clone().requires_grad_()
        (slopes,) = torch.autograd.grad(run.model(inputs).sum(), inputs, create_graph=True)
        penalty = slopes.square().mean() + torch.func.vmap(torch.func.jacrev(run.model))(INPUTS[step]).square().mean()
        (cross_entropy(run.model(INPUTS[step]), CLASSES[step]) + 0.01 * penalty).backward()
        run.active_optimizer.step()
        run.active_optimizer.zero_grad()
    assert run.active_optimizer.rows >= len(INPUTS[0])
    assert run.export_model()(INPUTS[0]).isfinite().all()


def test_a_loss_that_the_model_returns_may_have_any_offset():
    class Summed(nn.Sequential):
        def forward(self, inputs):
            return 1000 + super().forward(inputs).square().sum()

    run = with_own_loss(lambda loss, _: loss, model=Summed(*network()))
    assert_same(run.export_model(), with_own_loss(lambda outputs, _: outputs.square().sum()).export_model())


# --- loading weights ---------------------------------------------------------------------------------------


def trained():
    return train(started(model=network(seed=5), make=AdamW, lr=0.1), range(40)).export_model()


def load(model, other):
    model.load_state_dict(other.state_dict())


def copy_data(model, other):
    for parameter, value in zip(model.parameters(), other.parameters(), strict=True):
        parameter.data.copy_(value)


@pytest.mark.parametrize("replace", [load, copy_data])
@pytest.mark.parametrize("methods", [[m.auto()], [m.ema()], [m.ticket(share=0.5, rounds=1)]], ids=lambda ms: ms[0].name)
def test_weights_given_after_the_optimizer_train_like_those_given_before_prepare(methods, replace):
    run, expected = started(*methods), started(*methods, model=trained())
    replace(run.model, trained())
    for training in run, expected:
        train(training)
        if training.sparsifier is not None:
            training.next_level()
    assert_same(run.export_model(), expected.export_model())


def test_budget_distills_and_merges_for_pretrained_weights_that_are_loaded_after_prepare():
    pretrained = train(started(model=network(seed=5, width=64), make=AdamW, lr=0.03), range(40)).export_model()
    method = m.budget(flops=0.5)
    run, expected = started(method, model=network(width=64)), started(method, model=pretrained)
    assert expected.pruner.merges
    assert not run.pruner.merges
    load(run.model, pretrained)
    states = [train(training, range(1)).state_dict()["regularizers"] for training in (run, expected)]
    torch.testing.assert_close(*states, rtol=0, atol=0)
    assert run.pruner.merges
    assert train(run, range(1, 40)).pruner.phase == "fine_tuning"


def test_masks_are_chosen_for_the_weights_that_are_loaded_after_prepare():
    method = m.magnitude(share=0.5, remove_units=False)
    run, expected = started(method), started(method, model=trained())
    load(run.model, trained())
    model = train(run).export_model()
    for name, mask in expected.sparsifier.masks.whole.items():
        assert (model.get_submodule(name).weight != 0).equal(mask)


@pytest.mark.parametrize("method", [m.auto(), m.ema(), m.swa(steps=8)], ids=lambda method: method.name)
def test_the_best_weights_that_are_loaded_at_the_end_are_evaluated_and_exported(method):
    run = train(started(method))
    best = copy.deepcopy(run.model.state_dict())
    train(run).model.eval().load_state_dict(best)
    torch.testing.assert_close(run.export_model().state_dict(), best, rtol=0, atol=0)
    torch.testing.assert_close(run.model.state_dict(), best, rtol=0, atol=0)


@pytest.mark.parametrize("method", [m.auto(), m.ema()], ids=lambda method: method.name)
def test_loading_the_weights_that_a_model_has_changes_nothing(method):
    run = train(started(method))
    run.model.load_state_dict(copy.deepcopy(run.model.state_dict()))
    assert_same(run.export_model(), train(started(method)).export_model())
    assert_same(train(run).export_model(), train(train(started(method))).export_model())


def test_loading_one_layer_keeps_the_average_of_the_others():
    run = train(started(m.auto()))
    expected = run.export_model()
    for model in run.model, expected:
        load(model[4], network(seed=1)[4])
    assert_same(run.export_model(), expected)


@pytest.mark.parametrize("is_frozen", [True, False])
@pytest.mark.parametrize("method", [m.auto(), m.ema()], ids=lambda method: method.name)
def test_updating_a_target_network_inside_the_model_leaves_the_training_alone(method, is_frozen):
    class Agent(nn.Module):
        def __init__(self):
            super().__init__()
            self.online, self.target = network(), network().requires_grad_(not is_frozen)

        def forward(self, inputs):
            return self.online(inputs)

    run = started(method, model=Agent())
    train(run, between=lambda _: load(run.model.target, run.model.online))
    assert_same(run.export_model().online, train(started(method, model=Agent())).export_model().online)


def test_dense_weights_that_are_loaded_in_mid_training_are_masked():
    run = train(started(m.magnitude(share=0.5, remove_units=False)))
    load(run.model, trained())
    assert (run.export_model()[2].weight != 0).equal(run.sparsifier.masks.whole["2"])


@pytest.mark.parametrize(("here", "there", "expected"), [(None, None, None), (None, 4.0, 2.0), (2.0, None, 1.0)])
def test_a_late_parameter_gets_a_gradient_only_if_some_rank_has_used_it(here, there, expected, monkeypatch):
    sent = []

    def all_reduce(_self, values):
        sent.append(values)
        return sum(sent)

    monkeypatch.setattr(late_parameters, "is_distributed", lambda: True)
    monkeypatch.setattr(late_parameters.Collectives, "all_reduce", all_reduce)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    for gradient in (there, here):  # the second rank gets the sum of both
        layer = nn.Linear(2, 3)
        optimizer = torch.optim.SGD([layer.bias])
        late = late_parameters.LateParameters(layer, optimizer)
        optimizer.add_param_group({"params": [layer.weight]})
        late.update([])
        layer.weight.grad = None if gradient is None else torch.full((3, 2), gradient)
        late.average_gradients()
    torch.testing.assert_close(layer.weight.grad, expected and torch.full((3, 2), expected))
