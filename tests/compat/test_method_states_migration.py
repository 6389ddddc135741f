"""The state dicts of single methods, in the layouts that earlier releases have stored."""

import copy

import pytest
import torch
from torch import nn

import structlearn
from structlearn import alrao, methods
from structlearn.migrations import method_states


def test_a_budget_keeps_the_rules_that_it_began_with():
    upgraded = method_states.upgrade_budget_state({"merges": True})
    assert upgraded == {"merges": True, "from_scratch": False, "learns_scales": False}


def test_the_reading_and_the_importance_of_fewer_units_start_again():
    assert method_states.upgrade_target_state({"reading": [5, 0.1, [8]]}, 2) == {"pretrained": False, "reading": []}
    assert method_states.upgrade_importance(torch.ones(2), (3,)).tolist() == [0, 0, 0]


def test_a_moving_average_by_state_dict_keys_gets_the_names_of_the_tensors():
    state = method_states.upgrade_moving_average(
        {"values": {"0.weight": 0.5}}, ["weight"], lambda: {"0.weight": "weight"}
    )
    assert state == {"frozen": [], "values": {"weight": 0.5}}


def test_only_averages_of_shade_with_another_shape_start_again():
    initial = dict.fromkeys(["by_position", "by_unit", "missing"], torch.zeros(3))
    state = {"by_position": torch.ones(12), "by_unit": torch.ones(3)}
    assert method_states.upgrade_shade_averages(state, initial).keys() == {"by_position"}


def test_strengths_count_as_raised_if_their_history_does_not_say():
    history = {"largest_units": {"dropout_rate": 1.0}, "updates": 3}
    state, warning = method_states.upgrade_strength_state({"history": history, "guard": {"score": None}})
    assert (state["history"]["raised_epochs"], warning) == ({"dropout_rate": 3}, "")


@pytest.mark.parametrize("guard", [{}, {"guard": {}}], ids=["0.1.2", "saved again by 0.7.0"])
def test_a_strength_without_a_guard_gets_one_and_warns_once(guard, caplog):
    def prepared():
        torch.manual_seed(0)
        run = structlearn.prepare(nn.Linear(4, 2), methods.l2_penalty(strength="auto"), samples=1000)
        run.optimizer(torch.optim.SGD, lr=0.1)
        return run

    new, resumed = prepared(), prepared()
    state = copy.deepcopy(new.state_dict())
    del state["auto_strength"]["guard"]
    state["auto_strength"] |= guard
    resumed.load_state_dict(state)
    resumed.load_state_dict(resumed.state_dict())
    assert caplog.text.count("had no limit") == 1
    for run in (new, resumed):
        for train_loss, valid_loss in ((1.0, 1.0), (0.001, 2.0)):
            run.adjust_strengths(0.5, valid_loss, train_loss)
    assert resumed.strengths == new.strengths
    assert all(strength > 0 for strength in new.strengths.values())


@pytest.mark.parametrize("mark", [{}, {"clips_by_fan_in": False}], ids=["0.6.0", "saved again by 0.7.0"])
@pytest.mark.parametrize(("clip_units", "warnings"), [(0.3, 1), (None, 0)])
def test_alrao_continues_with_the_present_cap_and_warns_once(mark, clip_units, warnings, caplog):
    def weights_after_a_step(*, loads):
        torch.manual_seed(0)
        model = alrao.Alrao(nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 100)))
        optimizer = alrao.SGD(model, lr_min=10.0, lr_max=10.0, clip_units=clip_units)
        if loads:
            state = copy.deepcopy(optimizer.state_dict())
            del state["param_groups"][0]["clips_by_fan_in"]
            state["param_groups"][0] |= mark
            optimizer.load_state_dict(state)
            optimizer.load_state_dict(optimizer.state_dict())
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        optimizer.step()
        return list(model.parameters())

    torch.testing.assert_close(weights_after_a_step(loads=True), weights_after_a_step(loads=False), rtol=0, atol=0)
    assert caplog.text.count("another cap") == warnings


def test_a_state_of_alrao_without_a_cap_starts_a_stage_with_other_methods():
    def optimizer(*more):
        model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 3))
        return structlearn.prepare(model, methods.alrao(clip_units=0.5), *more, example=torch.randn(2, 4)).optimizer()

    state, later = optimizer().state_dict(), optimizer(methods.ema())
    del state["param_groups"][0]["clips_by_fan_in"], state["param_groups"][0]["clip_units"]
    later.load_state_dict(state)
    assert later.param_groups[0]["clip_units"] == 0.5
