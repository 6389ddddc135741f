"""BatchNorms merged into the layers before them: the same function, and only where that is right."""

import pytest
import torch
from devices import rng_state
from torch import Tensor, nn

from structlearn.folding.batch_norm_merging import MergedBatchNorm, merge_batch_norms, unmerge_batch_norms
from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.models import build

IMAGES = (3, 32, 32)
MODELS = {
    "mlp": {"widths": [8, 6, 10], "batch_norm": True},
    "lenet": {},
    "vgg19": {"width": 0.0625},
    "googlenet": {"width": 0.0625},
    "mobilenet_v2": {"width": 0.25},
    "resnet18": {"width": 0.0625},
    "resnet50": {"width": 0.0625},
    "wideresnet28_10": {"width": 0.0625},
    "densenet121": {"width": 0.25},
}


def trained(model: nn.Module) -> nn.Module:
    """With statistics, scales and shifts as after training; in evaluation, float64."""
    torch.manual_seed(0)
    with torch.no_grad():
        for module in model.modules():
            if isinstance(module, nn.modules.batchnorm._BatchNorm):
                for each in (module.running_mean, module.bias):
                    if each is not None:
                        each.normal_()
                for each in (module.running_var, module.weight):
                    if each is not None:
                        each.uniform_(0.5, 2.0)
    return model.double().eval()


def norms(model: nn.Module) -> list[str]:
    return [name for name, each in model.named_modules() if isinstance(each, nn.modules.batchnorm._BatchNorm)]


@pytest.mark.parametrize("name", MODELS)
def test_every_network_computes_what_it_did(name) -> None:
    model = trained(build(name, IMAGES, 10, **MODELS[name]))
    x = torch.randn(2, *IMAGES, dtype=torch.float64)
    wanted, had = model(x), len(norms(model))
    merged = merge_batch_norms(model, x)
    torch.testing.assert_close(merged(x), wanted, rtol=1e-9, atol=1e-9)
    left = len(norms(merged))
    assert left == 0 or name in {"wideresnet28_10", "densenet121"}  # theirs stand before convolutions
    assert left < had or name == "lenet"


@pytest.mark.parametrize("name", MODELS)
def test_what_was_merged_comes_back(name) -> None:
    model = trained(build(name, IMAGES, 10, **MODELS[name]))
    x, before = torch.randn(2, *IMAGES, dtype=torch.float64), dict(model.state_dict())
    merged: dict[str, MergedBatchNorm] = {}
    after = merge_batch_norms(model, x, merged).state_dict()
    found = unmerge_batch_norms(after, merged)
    counts = {key for key in before if key.endswith("num_batches_tracked")}
    assert found.keys() | counts == before.keys()
    for key in found.keys() - counts:
        torch.testing.assert_close(found[key], before[key], rtol=1e-9, atol=1e-9)


class Odd(nn.Module):
    """Batch normalisations that must stay, each for a reason of its own."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.BatchNorm1d(6)
        self.heard = nn.Linear(6, 6)
        self.beside = nn.BatchNorm1d(6)
        self.twice = nn.Linear(6, 6)
        self.both = nn.BatchNorm1d(6)
        self.plain = nn.Linear(6, 6)
        self.batch = nn.BatchNorm1d(6, track_running_stats=False)
        self.rows = nn.Linear(6, 6)
        self.positions = nn.BatchNorm1d(4)
        self.tied, self.also = nn.Linear(6, 6), nn.Linear(6, 6)
        self.also.weight = self.tied.weight
        self.of_tied = nn.BatchNorm1d(6)
        self.goes = nn.Linear(6, 6, bias=False)
        self.merged = nn.BatchNorm1d(6, affine=False)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        heard = self.heard(x)
        x = self.beside(heard) + heard
        x = self.both(self.twice(self.both(self.twice(x))))
        x = self.batch(self.plain(x))
        x = x + self.positions(self.rows(x[:, None].expand(-1, 4, -1))).sum(1)
        x = self.of_tied(self.tied(x)) + self.also(x)
        return self.merged(self.goes(x))


def test_what_cannot_be_merged_stays() -> None:
    model = trained(Odd())
    x = torch.randn(5, 6, dtype=torch.float64)
    wanted = model(x)
    merged = merge_batch_norms(model, x)
    torch.testing.assert_close(merged(x), wanted, rtol=1e-9, atol=1e-9)
    assert norms(merged) == ["first", "beside", "both", "batch", "positions", "of_tied"]
    assert merged.goes.bias is not None


def test_a_network_whose_flow_depends_on_values_is_left_alone() -> None:
    class Looks(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer, self.norm = nn.Linear(3, 3), nn.BatchNorm1d(3)

        def forward(self, x: Tensor) -> Tensor:
            return self.norm(self.layer(x)) if x.sum() > 0 else x

    assert norms(merge_batch_norms(trained(Looks()), torch.ones(2, 3, dtype=torch.float64))) == ["norm"]


class Activated(nn.BatchNorm1d):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).relu()


class Squashed(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x).tanh()


class TwoPairs(nn.Module):
    """A layer and a BatchNorm that a test changes, and a pair that can always be merged."""

    def __init__(self) -> None:
        super().__init__()
        self.layer, self.norm, self.other = nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4)
        self.sound = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.more = lambda _net, _x: 0

    def forward(self, x: Tensor) -> Tensor:
        return self.sound(self.norm(self.layer(x)) + self.other(x) + self.more(self, x))


CHANGES = {
    "norm with an activation": lambda net: setattr(net, "norm", Activated(4)),
    "layer with an activation": lambda net: setattr(net, "layer", Squashed(4, 4)),
    "hook on the layer": lambda net: net.layer.register_forward_hook(lambda _, __, y: y.clamp(max=1e3)),
    "hook before the norm": lambda net: net.norm.register_forward_pre_hook(lambda _, x: 2 * x[0]),
    "hook on the norm": lambda net: net.norm.register_forward_hook(lambda _, __, y: y.relu()),
    "replaced forward": lambda net: setattr(net.norm, "forward", torch.tanh),
    "weight norm": lambda net: nn.utils.parametrizations.weight_norm(net.layer),
    "spectral norm by a hook": lambda net: nn.utils.spectral_norm(net.layer),
    "weight that is read": lambda net: setattr(net, "more", lambda net, x: x @ net.layer.weight),
    "statistics that are read": lambda net: setattr(net, "more", lambda net, _: net.norm.running_mean.sum()),
    "size that is read": lambda net: setattr(net, "more", lambda net, _: net.norm.num_features),
    "hook on the model": lambda net: net.register_forward_hook(lambda net, _, y: y + net.layer.weight.sum()),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_merge_that_would_change_the_outputs_is_left_out(change) -> None:
    model, x = TwoPairs(), torch.randn(5, 4, dtype=torch.float64)
    CHANGES[change](model)
    wanted, merged = trained(model)(x), {}
    merge_batch_norms(model, torch.zeros_like(x), merged)
    torch.testing.assert_close(model(x), wanted, rtol=1e-9, atol=1e-9)
    assert (norms(model), list(merged)) == (["norm"], ["sound.1"])


def test_weights_in_16_bits_are_not_rounded_again() -> None:
    model = trained(TwoPairs()).bfloat16()
    assert norms(merge_batch_norms(model, torch.zeros(2, 4).bfloat16())) == ["norm", "sound.1"]


def test_checking_leaves_buffers_caches_and_the_random_state_alone() -> None:
    def count(net: nn.Module, x: Tensor) -> Tensor:
        net.calls.add_(1)
        net.cache = x
        return torch.rand(4)

    model = TwoPairs()
    model.more = count
    model.register_buffer("calls", torch.zeros(()))
    trained(model)
    random_state = rng_state()
    assert norms(merge_batch_norms(model, torch.zeros(2, 4, dtype=torch.float64))) == []
    assert model.calls == 0
    assert not hasattr(model, "cache")
    torch.testing.assert_close(rng_state(), random_state)


def test_masked_logits_hide_no_difference_in_the_others():
    model, other = nn.Linear(4, 3), nn.Linear(4, 3)
    with torch.no_grad():
        model.bias[0] = other.bias[0] = -1e9
    reference = ReferenceOutputs(model, torch.zeros(2, 4))
    assert not reference.matches(other)
    other.load_state_dict({name: value * (1 + 1e-5) for name, value in model.state_dict().items()})
    assert reference.matches(other)
