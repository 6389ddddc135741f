"""`auto` gives new and trained layers their own rates, says so, and follows the user's declarations."""

import copy
import math
from collections import OrderedDict

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn.schedule_free.step_control import OPPONENT_SHARE

INPUTS = torch.randn(32, 24, generator=torch.Generator().manual_seed(0))


def fine_tuned(width=16):
    torch.manual_seed(0)
    trunk = nn.Sequential(nn.Linear(24, 48), nn.ReLU())
    trunk[0].weight.data += 0.1 * torch.randn(48, 1) * torch.randn(24)
    head = nn.Sequential(nn.Linear(48, width), nn.ReLU(), nn.Linear(width, 3))
    return nn.Sequential(OrderedDict(trunk=trunk, head=head))


def train(model, optimizer=None, steps=1, inputs=INPUTS, **options):
    optimizer = optimizer or structlearn.optimizer(model, m.auto(**options))
    for _ in range(steps):
        (model(inputs) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer


def rate(optimizer, layer):
    return optimizer.scale * optimizer.factors.get(layer.weight, 1.0)


@pytest.mark.parametrize("width", [2, 20, 30, 240])
def test_the_size_of_the_head_does_not_change_the_rate_of_the_trunk(width):
    model = fine_tuned(width)
    scale = model.trunk[0].weight.square().mean().sqrt().item()
    optimizer = train(model)
    assert rate(optimizer, model.trunk[0]) == pytest.approx(0.003 * scale, rel=0.05)
    assert rate(optimizer, model.head[0]) == pytest.approx(0.015)
    assert optimizer.matrices == optimizer.decayed == {model.head[0].weight, model.head[2].weight}


def test_new_layers_with_many_inputs_get_a_lower_rate_beside_trained_ones():
    model = fine_tuned()
    model.head = nn.Sequential(nn.Linear(48, 600), nn.Linear(600, 100))
    assert rate(train(model), model.head[1]) == pytest.approx(3 / 600)


@pytest.mark.parametrize(("kind", "expected"), [("zero", 0.5 / 48), ("inside", 0.5 / 48), ("head", 0.015)])
def test_a_bottleneck_is_an_adapter_if_it_begins_at_zero_or_feeds_trained_layers(kind, expected):
    down, up = nn.Linear(48, 4), nn.Linear(4, 24)
    if kind == "zero":
        nn.init.zeros_(up.weight)
    model = nn.Sequential(fine_tuned().trunk, down, up, fine_tuned().trunk if kind == "inside" else nn.Identity())
    optimizer = train(model)
    assert [rate(optimizer, down), rate(optimizer, up)] == pytest.approx([expected] * 2)
    assert (down.weight in optimizer.matrices) == (kind == "head")


@pytest.mark.parametrize(("rows", "factor"), [(60, 0.1), (1500, 0.5), (7000, 1.0)])
def test_a_wide_new_model_with_layer_norm_gets_a_lower_capped_rate_with_few_rows(rows, factor):
    model = nn.Sequential(nn.Linear(500, 500), nn.LayerNorm(500), nn.Linear(500, 3))
    optimizer = train(model, inputs=torch.randn(rows, 500), adversarial=True)
    assert optimizer.scale == pytest.approx(0.1 * factor * 0.2 / math.sqrt(500))


def test_a_head_on_a_frozen_trained_trunk_has_the_capped_rate():
    model = fine_tuned()
    model.trunk.requires_grad_(False)
    optimizer = train(model)
    assert [rate(optimizer, model.head[0]), rate(optimizer, model.head[2])] == [0.015, 0.015]


@pytest.mark.parametrize("size", [0.1, 1.0, 100.0])
def test_a_linear_probe_gets_its_rate_from_its_inputs_and_no_decay(size):
    model = nn.Linear(24, 3)
    optimizer = train(model, inputs=size * INPUTS.sign())
    assert optimizer.scale == pytest.approx(0.2 / math.sqrt(1 + 24 * min(size, 1) ** 2), rel=0.03)
    assert not optimizer.decayed


def test_a_trunk_that_is_unfrozen_after_a_probe_gets_the_rate_of_trained_layers():
    model = fine_tuned()
    model.head = nn.Linear(48, 3)
    together = copy.deepcopy(model)
    model.trunk.requires_grad_(False)
    optimizer = train(model, steps=10)
    model.trunk.requires_grad_()
    train(model, optimizer)
    expected = train(together)
    assert rate(optimizer, model.trunk[0]) == rate(expected, together.trunk[0])
    assert rate(optimizer, model.head) == rate(expected, together.head)


@pytest.mark.parametrize(("rows", "expected"), [(100, 0.015), (2500, 0.05), (40_000, 0.1)])
def test_a_new_table_gets_its_rate_from_its_rows_and_unused_rows_stay(rows, expected):
    model = nn.Sequential(nn.Embedding(rows, 64), nn.Linear(64, 64))
    before = model[0].weight.detach().clone()
    optimizer = train(model, steps=3, inputs=torch.arange(64) % 5)
    assert rate(optimizer, model[0]) == pytest.approx(expected, rel=0.1)
    assert (model[0].weight != before).any(1).nonzero().flatten().tolist() == [0, 1, 2, 3, 4]


# --- declarations ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pretrained", "slow"),
    [
        (None, {"trunk.0"}),
        (True, {"trunk.0", "head.0", "head.2"}),
        (False, set()),
        (["head"], {"head.0", "head.2"}),
        (["*.0"], {"trunk.0", "head.0"}),
    ],
)
def test_pretrained_names_the_layers_with_the_low_rate(pretrained, slow):
    model = fine_tuned()
    optimizer = train(model, pretrained=pretrained)
    layers = {name: layer for name, layer in model.named_modules() if isinstance(layer, nn.Linear)}
    assert {name for name, layer in layers.items() if rate(optimizer, layer) < 0.001} == slow


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"pretrained": ["body"]}, "'body', which the model does not have.*'trunk', 'head'"),
        ({"pretrained": "trunk"}, "pretrained: got 'trunk'.*a list of module names"),
        ({"lr_scale": 0}, "lr_scale: got 0"),
        ({"rule": 2}, "leave rule out"),
    ],
)
def test_wrong_declarations_are_refused(options, said):
    with pytest.raises(ValueError, match=said):
        structlearn.optimizer(fine_tuned(), m.auto(**options))


def test_lr_scale_multiplies_the_step_of_every_layer():
    start, plain, scaled = (fine_tuned().double() for _ in range(3))
    train(plain, inputs=INPUTS.double())
    train(scaled, inputs=INPUTS.double(), lr_scale=0.3)
    for before, full, part in zip(start.parameters(), plain.parameters(), scaled.parameters(), strict=True):
        torch.testing.assert_close(part - before, 0.3 * (full - before), rtol=1e-6, atol=1e-12)


def test_a_declared_opponent_counts_from_the_start():
    optimizer = train(fine_tuned(), pretrained=False, adversarial=True)
    assert (optimizer.lead_share, optimizer.scale) == pytest.approx((OPPONENT_SHARE, 0.0015))


@pytest.mark.parametrize("pretrained", [True, False])
def test_only_a_declaration_as_pretrained_reaches_methods_that_could_redraw_weights(pretrained):
    run = structlearn.prepare(fine_tuned(), m.auto(pretrained=pretrained))
    assert run.setting.trained is (pretrained or None)


def test_a_declaration_overrides_a_stored_verdict():
    model, resumed = fine_tuned(), fine_tuned()
    state = train(model).state_dict()
    optimizer = structlearn.optimizer(resumed, m.auto(pretrained=False))
    resumed.load_state_dict(model.state_dict())
    optimizer.load_state_dict(state)
    assert rate(optimizer, resumed.trunk[0]) > 0.01


@pytest.mark.parametrize("lr_scale", [0.5, 1.0])
def test_resuming_with_another_lr_scale_warns(lr_scale, caplog):
    state = train(fine_tuned(), lr_scale=0.5).state_dict()
    structlearn.optimizer(fine_tuned(), m.auto(lr_scale=lr_scale)).load_state_dict(state)
    assert ("saved with lr_scale=0.5, and resumes with lr_scale=1;" in caplog.text) == (lr_scale == 1)


# --- the account -------------------------------------------------------------------------------------------


def test_the_first_step_names_modules_rates_and_options_in_five_lines(capsys):
    model = nn.Sequential(OrderedDict(words=nn.Embedding(900, 24), **dict(fine_tuned().named_children())))
    optimizer = train(model, inputs=torch.arange(32))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 5
    assert lines[0].endswith(f"{rate(optimizer, model.trunk[0]):.2g} for trained layers: trunk")
    assert lines[1].endswith("0.015 for new layers: head")
    assert lines[2].endswith(f"{rate(optimizer, model.words):.2g} for new embeddings: words")
    assert "pretrained=False" in lines[3]
    assert "lr_scale" in lines[4]
    train(model, optimizer, steps=5, inputs=torch.arange(32))
    assert not capsys.readouterr().err


def test_explain_has_a_row_for_each_parameter():
    model = fine_tuned()
    model.trunk[0].bias.requires_grad_(False)
    rows = [" ".join(line.split()) for line in train(model).explain().splitlines()[-6:]]
    assert [row.split()[0] for row in rows] == list(dict(model.named_parameters()))
    assert rows[1] == "trunk.0.bias trained 0 0 frozen its weights have learned structure"
    assert rows[2] == "head.0.weight new 0.015 0.1 matrix its values look like an initialization"
