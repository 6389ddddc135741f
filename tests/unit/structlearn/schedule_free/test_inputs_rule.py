"""The rates, the warm-up and the steps of `auto` for a model from scratch, against their formulas."""

import math
import re
import textwrap

import pytest
import torch
from torch import nn

import structlearn
from structlearn import methods as m
from structlearn import schedule_free
from structlearn.torch_utils.transposed_linear import TransposedLinear


def train(model, inputs, optimizer=None, steps=1, **options):
    optimizer = optimizer or structlearn.optimizer(model, m.auto(**options))
    for _ in range(steps):
        (model(inputs) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer


def rates(model, optimizer):
    return {name: optimizer.scale * optimizer.factors.get(each, 1.0) for name, each in model.named_parameters()}


def layers(*modules, std=0.08):
    torch.manual_seed(0)
    model = nn.Sequential(*modules)
    for weight in model.parameters():
        if weight.dim() > 1:
            nn.init.normal_(weight, std=std)
    return model


def test_each_matrix_has_the_rate_of_its_inputs_up_to_the_typical_weight():
    model = layers(nn.Linear(4, 100), nn.Linear(100, 64), nn.Linear(64, 64), std=0.03)
    found = rates(model, train(model, torch.randn(64, 4), pretrained=False))
    assert found.pop("0.weight") == pytest.approx(0.03, rel=0.05)
    assert [found.pop("1.weight"), found.pop("2.weight")] == pytest.approx([0.2 / 10, 0.2 / 8])
    assert found == pytest.approx(dict.fromkeys(found, 0.015))


def test_a_policy_with_few_inputs_has_capped_rates():
    model = layers(nn.Linear(4, 128), nn.Linear(128, 2), std=0.3)
    found = rates(model, train(model, torch.randn(64, 4), pretrained=False))
    assert list(found.values()) == pytest.approx([0.2 / math.sqrt(32), 0.015, 0.2 / math.sqrt(128), 0.015])


class Graph(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.kernel = nn.Parameter(torch.empty(inputs, outputs))

    def forward(self, inputs):
        return inputs @ self.kernel


def test_the_longer_side_of_a_custom_matrix_counts_as_its_inputs():
    model = layers(Graph(400, 36), Graph(36, 100))
    found = rates(model, train(model, torch.randn(64, 400), pretrained=False))
    assert list(found.values()) == pytest.approx([0.2 / 20, 0.2 / 10])


def test_bare_factors_complete_a_matrix_of_low_rank():
    torch.manual_seed(0)
    matrix, known = torch.randn(120, 2) @ torch.randn(2, 120), torch.rand(120, 120) < 0.2
    model = nn.ParameterList([0.1 * torch.randn(120, 6), 0.1 * torch.randn(6, 120)])
    optimizer = structlearn.optimizer(model)
    for _ in range(300):
        (model[0] @ model[1] - matrix)[known].square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    left, right = model.state_dict().values()
    assert (left @ right - matrix)[~known].square().mean() < 0.05 * matrix.var()


def test_a_convolution_counts_its_kernel_and_at_least_the_inputs_of_the_typical_matrix():
    model = layers(nn.Conv1d(1, 20, 4), nn.Conv1d(20, 64, 5), nn.Conv1d(64, 4, 4), nn.Flatten(), nn.Linear(4, 64))
    found = rates(model, train(model, torch.randn(64, 1, 11), pretrained=False))
    assert [found[f"{layer}.weight"] for layer in range(3)] == pytest.approx([0.2 / 10, 0.2 / 10, 0.2 / 16])
    assert found["4.weight"] == pytest.approx(0.2 / math.sqrt(32))


class Conv1D(TransposedLinear):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = nn.Parameter(torch.empty(inputs, outputs))

    def forward(self, inputs):
        return inputs @ self.weight


def test_the_linear_layers_of_gpt2_have_their_inputs_on_the_first_axis():
    model = layers(Conv1D(64, 256), Conv1D(256, 64))
    assert rates(model, train(model, torch.randn(64, 64))) == pytest.approx({"0.weight": 0.2 / 8, "1.weight": 0.2 / 16})


def test_a_stack_of_matrices_has_the_typical_rate():
    model = layers(nn.Linear(64, 64), nn.Linear(64, 64))
    model.experts = nn.Parameter(0.08 * torch.randn(2, 30, 30))
    assert rates(model, train(model, torch.randn(64, 64)))["experts"] == pytest.approx(0.015)


@pytest.mark.parametrize(
    ("has_norm", "rows", "factor"), [(True, 48, 0.25), (True, 1000, 1), (False, 16, 0.5), (False, 100, 1)]
)
def test_small_batches_lower_the_rates_most_of_all_with_layer_normalization(has_norm, rows, factor):
    model = layers(nn.Linear(64, 256), nn.LayerNorm(256) if has_norm else nn.ReLU(), nn.Linear(256, 64))
    found = rates(model, train(model, torch.randn(rows, 64)))
    assert [found["0.weight"], found["0.bias"], found["2.weight"]] == pytest.approx(
        [factor * 0.2 / 8, min(factor * 0.2 / 8, 0.015), factor * 0.2 / 16]
    )


def test_rows_that_cannot_be_counted_lower_no_rate():
    model = layers(nn.Linear(256, 256), nn.LayerNorm(256), nn.Linear(256, 256))
    optimizer = structlearn.optimizer(model)
    for parameter in model.parameters():  # no layer is called, as in a compiled model
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    assert rates(model, optimizer)["0.weight"] == pytest.approx(0.2 / 16)


@pytest.mark.parametrize(("has_norm", "width", "steps"), [(True, 16, 10), (True, 300, 100), (False, 400, 10)])
def test_the_warm_up_grows_with_the_width_of_a_transformer(has_norm, width, steps):
    between = nn.LayerNorm(width) if has_norm else nn.ReLU()
    model = layers(nn.Linear(width, width), between, nn.Linear(width, width), std=0.02)
    assert train(model, torch.randn(4, width)).param_groups[0]["warmup_steps"] == steps


@pytest.mark.parametrize(("steps", "is_short"), [(None, False), (9, True), (10, False)])
def test_the_account_has_the_batch_factor_and_says_if_the_training_ends_in_the_warm_up(steps, is_short, capsys):
    model = layers(nn.Linear(16, 16), nn.Linear(16, 16))
    account = train(model, torch.randn(4, 16), structlearn.optimizer(model, steps=steps)).explain()
    assert "from 16 rows. It has 4, so the batch factor is 0.5." in account
    assert ("takes 10 steps, but this training has only 9" in capsys.readouterr().err) == is_short


def test_added_and_unfrozen_matrices_get_the_rates_of_their_inputs():
    model, inputs = layers(nn.Linear(36, 64), nn.Linear(64, 64), nn.Linear(64, 100)), torch.randn(64, 36)
    model[0].requires_grad_(False)
    optimizer = train(model, inputs, steps=2)
    model[0].requires_grad_()
    optimizer.add_param_group({"params": list(model.append(nn.Linear(100, 3))[3].parameters())})
    found = rates(model, train(model, inputs, optimizer))
    assert [found[f"{layer}.weight"] for layer in (0, 1, 3)] == pytest.approx([0.2 / 6, 0.2 / 8, 0.2 / 10], rel=0.01)


def test_a_cut_leaves_the_rates_of_the_initial_inputs():
    model, inputs = layers(nn.Linear(36, 100), nn.ReLU(), nn.Linear(100, 16)), torch.randn(64, 36)
    optimizer = train(model, inputs, structlearn.optimizer(model, m.budget(flops=0.5), steps=20), steps=20)
    assert model[2].in_features <= 50
    found = rates(model, optimizer)
    assert [found["0.weight"], found["2.weight"]] == pytest.approx([0.2 / 6, 0.2 / 10], rel=0.02)


@pytest.mark.parametrize(
    ("options", "first", "last"),
    [
        ({"pretrained": ["0"]}, 0.003 * 0.08, 0.015),
        ({"pretrained": True}, 0.003 * 0.08, 0.003 * 0.08),
        ({"adversarial": True}, 0.0015, 0.0015),
    ],
    ids=["head", "pretrained", "opponent"],
)
def test_fine_tuning_and_opponents_have_capped_rates(options, first, last):
    model = layers(nn.Linear(24, 48), nn.Linear(48, 16), nn.Linear(16, 3))
    optimizer = train(model, torch.randn(32, 24), **options)
    found = rates(model, optimizer)
    assert [found["0.weight"], found["2.weight"]] == pytest.approx([first, last], rel=0.05)
    assert optimizer.param_groups[0]["warmup_steps"] == 10


def test_a_small_batch_takes_the_documented_steps_on_both_axes():
    """Without noise, beta rises so far that the rate follows it."""
    model = layers(nn.Linear(6, 5, bias=False), std=0.3).double()
    model[0].unused = nn.Linear(6, 5).double()  # or the model would be a linear probe
    inputs = torch.randn(16, 6).double().cumsum(1)
    targets = torch.randn(16, 5).double()
    optimizer, weight = structlearn.optimizer(model, m.auto(pretrained=False)), model[0].weight
    initial, settings, history, rate = weight.detach().clone(), [], [], 0.2 / math.sqrt(32)
    for step in range(1, 301):
        share = optimizer.lead_share
        settings.append((rate, 1 - share, optimizer.decay_of(weight, optimizer.param_groups[0])))
        (model(inputs) - targets).square().mean().backward()
        history.append((weight.detach().clone(), weight.grad.clone()))
        optimizer.step()
        optimizer.zero_grad()
        if step % (4 if step <= 200 else 16) == 0:
            rate = 0.2 / math.sqrt(32 * (1 + step / 1000)) * math.sqrt(min(optimizer.lead_share / 0.04, 1))

    def gradient_at(y):
        point, gradient = history.pop(0)
        torch.testing.assert_close(y, point)
        return gradient

    names = {"torch": torch}
    code = re.search(r"::\n\n(.*?)\n\n(?=\S)", schedule_free.__doc__, re.DOTALL)[1]
    exec(textwrap.dedent(code).replace("0.002)", "min(0.0004 / (1 - beta), 0.03))"), names)
    _, y = names["train"](initial, gradient_at, settings, 10)
    torch.testing.assert_close(y, weight)
    assert optimizer.lead_share < 0.04


def test_assumed_rows_lower_no_rate_after_a_resume_either():
    model = layers(nn.Linear(4, 256), nn.LayerNorm(256), nn.Linear(256, 256))

    def uncounted(inputs):  # no hook runs, as in a compiled model
        for layer in model:
            inputs = layer.forward(inputs)
        return inputs

    first = train(uncounted, torch.randn(8, 4), structlearn.optimizer(model, m.auto(pretrained=False)))
    assert rates(model, first)["2.weight"] == pytest.approx(0.2 / 16)
    resumed = structlearn.optimizer(model, m.auto(pretrained=False))
    resumed.load_state_dict(first.state_dict())
    assert rates(model, resumed) == rates(model, first)
