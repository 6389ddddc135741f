"""A lazy copy of a frozen model behaves as a full one, and never changes the original."""

import copy
import gc

import pytest
import torch
from devices import DEVICE
from torch import nn

import structlearn
from structlearn.budget.latency import Latency
from structlearn.methods import budget
from structlearn.structure import Plan, Structure
from structlearn.structure.verify import _perturb_weights, outgoing_entries, wrong_sets, zero_entries
from structlearn.torch_utils.lazy_weights import MAX_RECOMPUTATIONS, LazyWeight, edit_weight
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.reductions import sum_except_axis, sum_squares_except_axis

pytestmark = pytest.mark.device_ci


@pytest.fixture(autouse=True)
def small_weights_count_as_large(monkeypatch):
    monkeypatch.setattr("structlearn.torch_utils.lazy_weights.MIN_LAZY_ENTRIES", 2)


class Tied(nn.Module):
    """Only its biases are trained. Its embedding dominates, and it does not run on the meta device."""

    def __init__(self, tokens=50, width=16, depth=2):
        super().__init__()
        self.embedding = nn.Embedding(tokens, width)
        self.layers = nn.Sequential(*(nn.Linear(width, width) for _ in range(depth)))
        self.head = nn.Linear(width, tokens)
        self.head.weight = self.embedding.weight
        for parameter in self.parameters():
            parameter.requires_grad_(parameter.dim() == 1)

    def forward(self, tokens):
        assert tokens.min() >= 0
        return self.head(self.layers(self.embedding(tokens)))


def assign(layer):
    layer.weight.data = layer.weight.data[:2] * 2


def hand_over(layer):
    layer.bias.data = layer.weight.data
    return layer.bias.add_(1)


USES = {
    "in place": lambda layer: layer.weight.mul_(2),
    "through data": lambda layer: layer.weight.data.clamp_(min=0),
    "through a view": lambda layer: layer.weight.T.chunk(2)[1][0].zero_(),
    "as an output": lambda layer: torch.neg(layer.weight, out=layer.weight),
    "max_norm": lambda layer: nn.functional.embedding(torch.arange(2), layer.weight, max_norm=0.1),
    "transposed in place": lambda layer: layer.weight.t_(),
    "in inference mode": torch.inference_mode()(lambda layer: layer(torch.ones(4)) + layer.weight.T.contiguous()),
    "with autocast": lambda layer: torch.autocast(layer.weight.device.type)(layer)(torch.ones(2, 4)),
    "assigned": assign,
    "handed over": hand_over,
    "cast": lambda layer: layer.double().weight,
    "copied": lambda layer: copy.deepcopy(layer).weight.add_(1),
    "as lists": lambda layer: layer.weight.tolist(),
    "as an array": lambda layer: layer.weight.numpy(force=True),
}


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_a_use_gives_what_it_does_on_a_full_copy(use, is_edited):
    model = nn.Linear(4, 6).requires_grad_(False)
    before, full, lazy = model.weight.clone(), copy_model(model), copy_model(model, lazy=True)
    assert isinstance(lazy.weight, LazyWeight)
    if is_edited:
        edit_weight(full.weight, torch.neg_)
        edit_weight(lazy.weight, torch.neg_)
    torch.testing.assert_close(use(lazy), use(full))
    assert torch.equal(lazy.weight, full.weight)
    assert torch.equal(model.weight, before)


def test_a_perturbed_and_cut_copy_equals_a_full_one_without_memory_of_its_own():
    model, tokens = Tied(tokens=20_000), torch.arange(3)
    structure, outputs = Structure(model, tokens), []
    plan = Plan(dict.fromkeys(structure.sets, (5, 0, 3)))
    for lazy in (False, True):
        trial = structure.of(copy_model(model, lazy=lazy))
        _perturb_weights(trial.model, 0)
        zero_entries(outgoing_entries(trial, plan))
        before = trial.model(tokens)
        trial.apply(plan)
        outputs.append([before, trial.model(tokens)])
    torch.testing.assert_close(*outputs)
    assert trial.model.head.weight.shape == (20_000, 3)
    assert trial.model.head.weight.recipe.source.data_ptr() == model.head.weight.data_ptr()


def test_a_weight_that_is_read_in_a_loop_is_not_edited_each_time():
    lazy, edits = copy_model(Tied(), lazy=True).head.weight, []
    edit_weight(lazy, lambda weight: edits.append(1) or weight.zero_())
    assert not any(lazy.any() for _ in range(3 * MAX_RECOMPUTATIONS))
    assert len(edits) == MAX_RECOMPUTATIONS + 1


def test_a_wrong_cut_is_found_behind_frozen_zeros():
    class ByPosition(nn.Module):
        def forward(self, x):
            return x * torch.tensor(list(range(x.shape[1])), device=x.device)

    model = nn.Sequential(nn.Linear(4, 8), nn.Identity(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2))
    model.requires_grad_(False)[2].weight.zero_()
    example = torch.randn(2, 4)
    structure = Structure(model, example)
    model[1] = ByPosition()
    assert list(wrong_sets(structure, example)) == ["0"]


def test_latency_is_timed_on_ordinary_weights(monkeypatch):
    def check(_measure, _structure, pruned_copy, *_arguments, **_options):
        assert type(pruned_copy(Plan()).head.weight) is nn.Parameter
        raise KeyboardInterrupt

    monkeypatch.setattr(Latency, "__init__", check)
    with pytest.raises(KeyboardInterrupt):
        train(Tied(), budget(latency=0.5))


def train(model, *methods):
    tokens = torch.arange(2)
    optimizer = structlearn.optimizer(model, *methods, steps=4)
    for _ in range(4):
        nn.functional.cross_entropy(model(tokens), tokens).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.gpu
def test_a_budget_needs_little_more_device_memory_than_the_frozen_model(monkeypatch):
    monkeypatch.setattr("structlearn.torch_utils.reductions._MAX_SQUARED", 1 << 16)
    monkeypatch.setattr("structlearn.torch_utils.undo_writes.MAX_COPIED_BYTES", 1 << 16)
    peaks = []
    for methods in ([], [budget(flops=0.3)]):
        gc.collect()
        base = torch.cuda.memory_allocated()
        model = Tied(tokens=2000, width=512, depth=8).to(DEVICE)
        torch.cuda.reset_peak_memory_stats()
        train(model, *methods)
        peaks.append(torch.cuda.max_memory_allocated() - base)
        width = model.embedding.embedding_dim
        del model
    assert width < 512
    assert peaks[1] <= 1.15 * peaks[0]


@pytest.mark.gpu
@pytest.mark.parametrize("axis", [0, 1])
def test_squares_are_summed_in_slices(axis, monkeypatch):
    monkeypatch.setattr("structlearn.torch_utils.reductions._MAX_SQUARED", 100)
    weight = torch.randn(150, 200)
    torch.testing.assert_close(sum_squares_except_axis(weight, axis), sum_except_axis(weight.square(), axis))
