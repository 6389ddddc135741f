"""Heads, widths and blocks in a user's loop: saved states keep their kinds of units, and normalizations follow cuts."""

import copy

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m

INPUTS = torch.randn(12, 16, 3, 4, generator=torch.Generator().manual_seed(0))


def transformer():
    layer = nn.TransformerEncoderLayer(8, 2, 32, dropout=0, batch_first=True)
    return nn.Sequential(nn.Linear(4, 8), layer, nn.Flatten(), nn.Linear(24, 4))


def prepared(method, model=transformer):
    torch.manual_seed(0)
    run = structlearn.prepare(model(), method, example=torch.zeros(2, 3, 4), steps=len(INPUTS), trained=False)
    run.optimizer(torch.optim.SGD, lr=0.1, momentum=0.9)
    return run


def train(run, steps):
    for step in steps:
        run.active_optimizer.zero_grad()
        run.loss(run.model(INPUTS[step]), INPUTS[step, :, 0].argmax(1)).backward()
        run.active_optimizer.step()
        if step % 3 == 2:
            run.end_epoch(step)
    return run


@pytest.mark.parametrize(
    ("method", "options"), [(m.budget, {"parameters": 0.7, "until_step": 8}), (m.norm, {"strength": 0.1})]
)
def test_a_state_that_names_no_units_continues_with_channels_and_the_same_bits(method, options):
    begun = train(prepared(method(**options, units=["channels"])), range(5))
    state = copy.deepcopy(begun.state_dict())
    del state["units"]  # as in the released versions
    resumed = prepared(method(**options))
    assert len(resumed.structure.sets) == 3
    resumed.load_state_dict(state)
    for run in (begun, resumed):
        train(run, range(5, 12))
    assert list(resumed.structure.widths) == ["1.linear1"]
    assert resumed.structure.plan
    assert resumed.state_dict()["units"] == ["channels"]
    torch.testing.assert_close(resumed.model.state_dict(), begun.model.state_dict(), rtol=0, atol=0)


def test_a_training_that_has_cut_other_kinds_refuses_the_state():
    state = prepared(m.budget(parameters=0.7, units="channels")).state_dict()
    with pytest.raises(ValueError, match="prunes channels, and this one has begun to prune channels, heads"):
        train(prepared(m.budget(parameters=0.7)), range(6)).load_state_dict(state)


@pytest.mark.parametrize(
    ("method", "then", "others", "own_optimizer"),
    [
        (m.shrinknets, {"units": "channels"}, [], True),
        (m.shrinknets, {"units": "channels"}, [m.auto()], False),
        (m.shrinknets, {"units": "channels"}, [m.alrao()], False),
        (m.scala, {"attention": False}, [m.ema()], True),
        (m.scalp, {"attention": False, "units": "channels"}, [], False),
        (m.ticket, {"attention": False}, [], False),
    ],
)
def test_a_state_that_left_attention_alone_continues_so_with_the_same_bits(method, then, others, own_optimizer):
    def start(**options):
        torch.manual_seed(0)
        layer = nn.TransformerEncoderLayer(4, 2, 8, dropout=0, batch_first=True)
        model = nn.Sequential(layer, nn.Flatten(), nn.Linear(12, 8), nn.ReLU(), nn.Linear(8, 4))
        run = structlearn.prepare(model, method(**options), *others, example=INPUTS[0], steps=6, trained=False)
        run.begin(torch.optim.SGD(run.model.parameters(), lr=0.1, momentum=0.9)) if own_optimizer else run.optimizer()
        return run

    begun, resumed = train(start(**then), range(2)), start()
    state = copy.deepcopy(begun.state_dict())
    state.pop("units", None)  # as in the released versions
    resumed.load_state_dict(state)
    for run in (begun, resumed):
        train(run, range(2, 6))
    assert resumed.methods == begun.methods
    torch.testing.assert_close(resumed.export_model().state_dict(), begun.export_model().state_dict(), rtol=0, atol=0)


def test_a_cut_at_an_epochs_end_corrects_a_normalization_on_the_training_inputs():
    """The example is 0, and shows nothing. Without 4 of 16 channels, the root mean square is larger by 15 %."""

    def model():
        layers = nn.Sequential(nn.Flatten(), nn.Linear(12, 16, bias=False), nn.RMSNorm(16), nn.Linear(16, 4))
        layers[1].weight.data[:4] = 0
        return layers

    run = prepared(m.norm(strength=1e-3), model)
    before = run.model(INPUTS[0])
    assert run.end_epoch(0.0).changed
    assert run.model[2].normalized_shape == (12,)
    torch.testing.assert_close(run.model(INPUTS[0]), before, rtol=0, atol=1e-4)


def test_masks_that_have_removed_units_refuse_a_state_that_left_attention_alone():
    state = prepared(m.magnitude(share=0.95, attention=False)).state_dict()
    with pytest.raises(ValueError, match=r"gave the model other layers.*resuming=True"):
        prepared(m.magnitude(share=0.95)).load_state_dict(state)
