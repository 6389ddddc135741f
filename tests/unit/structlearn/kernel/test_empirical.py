"""The kernel of a network, stored and matrix-free, against Jacobians by brute force."""

import copy

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from torch import nn

from structlearn import models
from structlearn.kernel import MatrixFree, empirical, empirical_kernel
from structlearn.kernel.empirical import find_fast_path_layers
from structlearn.kernel.per_sample_function import PerSampleFunction
from structlearn.sparse import sparsify


def jacobian(network, inputs):
    """All rows from one call on the whole batch, (samples, outputs, parameters)."""
    network = copy.deepcopy(network).eval()
    parameters = [each for each in network.parameters() if each.requires_grad]
    rows = []
    for output in network(inputs.clone()).flatten():
        gradients = torch.autograd.grad(output, parameters, retain_graph=True, materialize_grads=True)
        rows.append(torch.cat([each.to_dense().flatten() for each in gradients]))
    return torch.stack(rows).unflatten(0, (len(inputs), -1))


def brute(network, inputs, others):
    return torch.einsum("iap,jbp->iajb", jacobian(network, inputs), jacobian(network, others))


def traced(full):
    return torch.einsum("iaja->ij", full) / full.shape[1]


class Own(nn.Module):
    """Three linear layers, used as a function says."""

    def __init__(self, how):
        super().__init__()
        self.a, self.b, self.c, self.how = nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 3), how

    def forward(self, x):
        return self.how(self, x)


def plain():
    return nn.Sequential(nn.Linear(4, 6), nn.ReLU(inplace=True), nn.Dropout(), nn.Linear(6, 3, bias=False))


def tied():
    network = Own(lambda n, x: n.c(n.b(n.a(x).tanh())))
    network.b.weight = network.a.weight
    return network


def frozen():
    network = Own(lambda n, x: n.c(n.b(n.a(x).tanh()).tanh()))
    for each in (*network.a.parameters(), network.b.weight, network.c.bias):
        each.requires_grad_(False)
    return network


def normalised():
    network = nn.Sequential(nn.Unflatten(1, (1, 4)), nn.Conv1d(1, 2, 2), nn.BatchNorm1d(2), nn.Tanh(), nn.Flatten())
    network(torch.randn(9, 4) + 2)
    return network.append(nn.Linear(6, 3))


def hooked():
    network = plain()
    network[0].register_forward_hook(lambda _, __, y: y.square())
    return network


def attention():
    layer = nn.TransformerEncoderLayer(2, 1, 4, batch_first=True)
    return nn.Sequential(nn.Linear(4, 4), nn.Unflatten(1, (2, 2)), layer, nn.Flatten(), nn.Linear(4, 3))


NETWORKS = {  # and the number of layers that need no Jacobian
    "plain": (plain, 2),
    "tied": (tied, 1),
    "frozen": (frozen, 2),
    "normalised": (normalised, 1),
    "hooked": (hooked, 2),
    "attention": (attention, 2),
    "twice": (lambda: Own(lambda n, x: n.c(n.a(n.a(x).tanh()))), 1),
    "transposed": (lambda: Own(lambda n, x: n.c(n.a(x).tanh() @ n.a.weight)), 1),
    "reordered": (lambda: Own(lambda n, x: n.c(n.a(x.flip(0)).tanh().flip(0))), 1),
    "discarded": (lambda: Own(lambda n, x: (n.a(x), n.c(x @ n.a.weight + n.a.bias))[1]), 1),
    "table": (lambda: Own(lambda n, x: n.c(x * n.a(x.new_ones(5, 4).cumsum(0)).tanh().sum(0))), 1),
    "branching": (lambda: Own(lambda n, x: torch.stack([n.c((n.a if r[0] > 0 else n.b)(r)) for r in x])), 0),
    "squeezed": (lambda: Own(lambda n, x: n.c(n.a(n.a(x))).squeeze()), 1),
    "in place": (lambda: Own(lambda n, x: n.c(n.a(x.mul_(2)))), 2),
    "weight norm": (lambda: nn.utils.parametrizations.weight_norm(nn.Linear(4, 3)), 0),
    "lstm": (lambda: models.build("lstm", (2,), 3, hidden=3, embedding=2), 0),
    "sparse": (lambda: nn.Sequential(nn.Embedding(3, 2, sparse=True), nn.Flatten(), nn.Linear(4, 2)), 1),
}


def case(name):
    torch.manual_seed(0)
    inputs = torch.randint(3, (8, 2)) if name in {"lstm", "sparse"} else torch.randn(8, 4).double()
    return NETWORKS[name][0]().double(), inputs[:5], inputs[5:]


@pytest.mark.parametrize("name", NETWORKS)
def test_kernels_are_products_of_jacobians(name):
    network, x, others = case(name)
    own, between = brute(network, x, x), brute(network, x, others)
    torch.testing.assert_close(empirical_kernel(network, x, full=True), own)
    torch.testing.assert_close(empirical_kernel(network, x), traced(own))
    torch.testing.assert_close(empirical_kernel(network, x, others, full=True), between)
    torch.testing.assert_close(empirical_kernel(network, x, others), traced(between))
    assert len(find_fast_path_layers(PerSampleFunction(network, x, None), [x])) == NETWORKS[name][1]


@pytest.mark.parametrize("name", NETWORKS)
def test_products_are_those_of_the_stored_kernel(name):
    network, x, _ = case(name)
    full = brute(network, x, x)
    vector = torch.randn(full.shape[:2]).double()
    torch.testing.assert_close(MatrixFree(network, x, full=True) @ vector, torch.tensordot(full, vector))
    torch.testing.assert_close(MatrixFree(network, x) @ vector[:, 0], traced(full) @ vector[:, 0])


@pytest.mark.parametrize("name", ["plain", "normalised"])
def test_pruned_weights_do_not_count(name):
    network, x, _ = case(name)
    optimizer = torch.optim.SGD(network.parameters())
    sparsify(network, optimizer, "magnitude", share=0.5, example=x, remove_units=False)
    kept = torch.cat([(each != 0).flatten() | (each.dim() == 1) for each in network.parameters()])
    assert not kept.all()
    rows = jacobian(network, x)[:, :, kept]
    wanted = torch.einsum("iap,jbp->iajb", rows, rows)
    torch.testing.assert_close(empirical_kernel(network, x, full=True), wanted)
    torch.testing.assert_close(MatrixFree(network, x, full=True) @ torch.ones(5, 3), wanted.sum((2, 3)))


def test_autocast_does_not_round_the_kernel():
    network, x, _ = case("normalised")
    wanted = empirical_kernel(network.float(), x)
    with torch.autocast(DEVICE.type):
        torch.testing.assert_close(empirical_kernel(network, x), wanted)


def test_an_lstm_works_in_float32_too():
    network, x, _ = case("lstm")
    full = brute(network, x, x)
    torch.testing.assert_close(empirical_kernel(network.float(), x, full=True), full, rtol=1e-4, atol=1e-5)
    largest = torch.linalg.eigvalsh(full.view(30, 30))[-1].item()
    assert MatrixFree(network, x, full=True).largest_eigenvalue() == pytest.approx(largest, rel=1e-4)


@pytest.mark.parametrize("full", [False, True])
def test_the_largest_eigenvalue_over_several_batches(full):
    network, x = case("normalised")[0], torch.randn(70, 4).double()
    kernel = brute(network, x, x)
    torch.testing.assert_close(empirical_kernel(network, x, full=True), kernel)
    largest = torch.linalg.eigvalsh(kernel.view(210, 210) if full else traced(kernel))[-1].item()
    assert MatrixFree(network, x, full=full).largest_eigenvalue() == pytest.approx(largest, rel=1e-6)


def test_blocks_keep_to_the_memory_and_change_nothing(monkeypatch):
    network, x, _ = case("tied")
    sizes, original = [], empirical._jacobian_block
    monkeypatch.setattr(
        empirical, "_jacobian_block", lambda *given: sizes.append((made := original(*given)).nbytes) or made
    )
    torch.testing.assert_close(empirical_kernel(network, x, full=True, memory=900), brute(network, x, x))
    assert sizes == [840, 840, 840, 360]  # 15 rows of the 24 parameters that are not the last layer's


def test_select_takes_outputs_from_any_return_value():
    torch.manual_seed(0)
    network, x = nn.GRU(2, 3, batch_first=True), torch.randn(4, 5, 2)
    with pytest.raises(ValueError, match="got a tuple; extract one from its output with select="):
        empirical_kernel(network, x)
    every = empirical_kernel(network, x, full=True, select=lambda answer: answer[0])
    last = empirical_kernel(network, x.numpy().astype(float), full=True, select=lambda answer: answer[1][0])
    torch.testing.assert_close(last, every[:, -3:, :, -3:], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.no_grad, torch.inference_mode])
def test_the_network_is_left_as_it_was(mode):
    network, x, _ = case("normalised")
    network(x).sum().backward()
    wanted = traced(brute(network, x, x))
    state, random = copy.deepcopy(network.state_dict()), rng_state()
    gradients = [each.grad.clone() for each in network.parameters()]
    with mode():
        torch.testing.assert_close(empirical_kernel(network, x.clone()), wanted)
        torch.testing.assert_close(MatrixFree(network, x.clone()) @ torch.ones(5), wanted.sum(1))
    assert all(each.training and not each._forward_hooks for each in network.modules())
    torch.testing.assert_close(network.state_dict(), state, rtol=0, atol=0)
    torch.testing.assert_close([each.grad for each in network.parameters()], gradients, rtol=0, atol=0)
    torch.testing.assert_close(rng_state(), random)


@pytest.mark.filterwarnings("ignore:.*LeafSpec:FutureWarning")  # torch warns of its own copy
def test_an_exported_network_has_the_kernel_of_its_source():
    network, x, _ = case("normalised")
    exported = torch.export.export(network.eval(), (x,), dynamic_shapes=({0: torch.export.Dim.DYNAMIC},)).module()
    torch.testing.assert_close(empirical_kernel(exported, x), empirical_kernel(network, x))


class Once(torch.autograd.Function):
    @staticmethod
    def forward(_, x):
        return 2 * x

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(_, gradient):
        return 2 * gradient


def test_only_products_need_second_derivatives():
    torch.manual_seed(0)
    network, x = Own(lambda n, x: n.c(Once.apply(n.a(x)))).double(), torch.randn(3, 4).double()
    torch.testing.assert_close(empirical_kernel(network, x, full=True), brute(network, x, x))
    with pytest.raises(ValueError, match="no second derivative"):
        MatrixFree(network, x).largest_eigenvalue()


X = torch.linspace(-1, 2, 20).view(5, 4).sin()
REFUSED = {
    "must be a torch.nn.Module": lambda: empirical_kernel(torch.tanh, X),
    "no parameter that requires": lambda: empirical_kernel(plain().requires_grad_(False), X),
    "do not know their size": lambda: empirical_kernel(nn.LazyLinear(2), X),
    "real numbers, got list": lambda: empirical_kernel(plain(), [[1.0] * 4]),
    "real numbers, got ndarray <U1": lambda: empirical_kernel(plain(), np.array(["a"])),
    r"samples along the first axis, got the shape \(0, 4\)": lambda: empirical_kernel(plain(), X[:0]),
    "others must be finite": lambda: empirical_kernel(plain(), X, X / 0),
    r"fails on a batch of the shape \(5, 3\)": lambda: empirical_kernel(plain(), X[:, :3]),
    "is random": lambda: empirical_kernel(Own(lambda n, x: n.c(x) + torch.randn(len(x), 3)), X),
    "depends on the other samples": lambda: empirical_kernel(Own(lambda n, x: n.c(x - x.mean(0))), X),
    r"a row for each of 5 samples, got the shape \(\)": lambda: empirical_kernel(plain(), X, select=torch.sum),
    "have no gradient": lambda: empirical_kernel(plain(), X, select=torch.detach),
    "gradients are not finite": lambda: empirical_kernel(nn.Linear(4, 1), X * 1e30),
    "3 outputs for inputs, and 6": lambda: empirical_kernel(plain(), X[:, None], torch.ones(1, 2, 4)),
    "at most 268,435,456": lambda: empirical_kernel(plain(), torch.ones(60000, 4)),
    "give memory=20 or more": lambda: empirical_kernel(tied(), X, memory=3),
    "memory must be a whole number": lambda: empirical_kernel(plain(), X, memory=0),
    r"must have the shape \(5, 3\), got \(5,\)": lambda: MatrixFree(plain(), X, full=True) @ torch.ones(5),
}


@pytest.mark.parametrize("message", REFUSED)
def test_bad_input_is_refused(message):
    torch.manual_seed(0)
    with pytest.raises(ValueError, match=message):
        REFUSED[message]()
