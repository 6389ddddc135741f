"""Answers in other units: in the last layer where it can be, and otherwise after it."""

import copy

import pytest
import torch
from torch import nn

from structlearn.folding.output_rescaling import find_last_linear, rescale_outputs
from structlearn.models import build


class Tied(nn.Module):
    """A network whose last layer is used twice."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = self.layer(self.layer(x))
        return y


class Moody(Tied):
    """A network whose path depends on values."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) if x.sum() > 0 else -x


EACH = torch.tensor([2.0, 0.5, 100.0], dtype=torch.float64)
MODELS = {
    "mlp": (build("mlp", (3,), 3, widths=[5]), (3,), "head"),
    "one linear layer": (nn.Linear(3, 3), (3,), None),
    "maps": (nn.Sequential(nn.Conv2d(2, 3, 3), nn.Identity()), (2, 5, 5), "0"),
    "an activation": (nn.Sequential(nn.Linear(3, 3), nn.Softplus()), (3,), None),
    "without a bias": (nn.Sequential(nn.Linear(3, 3, bias=False)), (3,), "0"),
    "tied": (Tied(), (3,), None),
    "moody": (Moody(), (3,), None),
}


@pytest.mark.parametrize("name", MODELS)
def test_a_network_answers_in_other_units(name: str) -> None:
    model, shape, last = MODELS[name]
    assert find_last_linear(model) == last
    scale = EACH.view(-1, *[1] * (len(shape) - 1))
    x = torch.randn(4, *shape, generator=torch.Generator().manual_seed(0))
    for factor, shift in ((scale, 10 * scale), (EACH[2], EACH[0])):  # one for each output, one for all
        made = copy.deepcopy(model)
        rescale_outputs(made, factor, shift)
        expected = model(x).double() * factor + shift
        torch.testing.assert_close(copy.deepcopy(made)(x).double(), expected, rtol=1e-5, atol=1e-4)
        folded = last is not None and name != "without a bias"
        assert (made.state_dict().keys() == model.state_dict().keys()) == folded


def test_numbers_for_another_axis_than_the_layers_outputs_are_applied_after_it() -> None:
    model = nn.Sequential(nn.Linear(4, 3))
    x, scale = torch.randn(2, 3, 6, 4), EACH.view(3, 1, 1)
    expected = model(x) * scale
    rescale_outputs(model, scale, torch.zeros_like(scale))
    torch.testing.assert_close(model(x), expected.float())


@pytest.mark.parametrize(
    "change",
    [
        lambda net: net[1].register_forward_hook(lambda _, __, y: y.tanh()),
        lambda net: net[2].register_forward_hook(lambda _, __, y: y.tanh()),
        lambda net: net.register_forward_hook(lambda _, __, y: y.tanh()),
        lambda net: nn.utils.spectral_norm(net[1]),
        lambda net: nn.utils.parametrizations.weight_norm(net[1]),
        lambda net: net.bfloat16(),
    ],
)
def test_a_last_layer_that_is_hooked_parametrized_or_in_16_bits_is_left_alone(change) -> None:
    net = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2), nn.Identity()).eval()
    change(net)
    x, scale, shift = torch.randn(5, 3).to(net[0].weight), torch.tensor([3.0, 0.1]), torch.tensor([1001.0, -2.0])
    wanted = net(x) * scale + shift
    rescale_outputs(net, scale, shift)
    torch.testing.assert_close(net(x), wanted)
