"""Slices against closed forms, against networks built by hand, and what they must leave alone."""

import copy

import numpy as np
import pytest
import torch
from devices import rng_state
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from structlearn import landscape


def perceptron(seed, *middle, width=6, bias=True):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, width, bias=bias), *middle, nn.ReLU(), nn.Linear(width, 3, bias=bias)).double()


def batches(*sizes):
    chance = torch.Generator().manual_seed(9)
    inputs = torch.randn(sum(sizes), 4, generator=chance, dtype=torch.float64)
    return list(zip(inputs.split(sizes), inputs[:, :3].argmax(1).split(sizes), strict=True))


def vector(network):
    return parameters_to_vector(network.parameters()).detach().clone()


def test_a_linear_regression_gives_the_exact_quadratic():
    torch.manual_seed(0)
    network, x, y = nn.Linear(5, 2).double(), torch.randn(30, 5).double(), torch.randn(30, 2).double()
    unequal = zip(x.split(13), y.split(13), strict=True)
    found = landscape.measure(landscape.random_plane(network, 3), unequal, mse_loss, points=7, margin=2)
    d, e = ((x @ landscape.random_direction(network, 3, number)["weight"].T).numpy() for number in (0, 1))
    r, (a, b) = (network(x) - y).detach().numpy(), np.meshgrid(*found.axes, indexing="ij")
    terms = [(1, r * r), (2 * a, r * d), (2 * b, r * e), (a * a, d * d), (2 * a * b, d * e), (b * b, e * e)]
    assert found.axes[0] == pytest.approx(np.linspace(-2, 2, 7))
    assert found.loss == pytest.approx(sum(factor * each.mean() for factor, each in terms), rel=1e-12)


@pytest.mark.parametrize("factor", [0.01, 7.0])
def test_one_layer_times_c_and_the_next_over_c_give_the_same_surface(factor):
    network = perceptron(0, bias=False)
    scaled = copy.deepcopy(network)
    scaled[0].weight.data *= factor
    scaled[2].weight.data /= factor
    before, after = (landscape.measure(landscape.random_plane(n), batches(20), points=5) for n in (network, scaled))
    assert after.loss == pytest.approx(before.loss, rel=1e-10)
    assert np.ptp(before.loss) > 0.01


@pytest.mark.parametrize(
    ("make", "name", "by_unit"),
    [
        (lambda: nn.Conv2d(3, 4, 3), "weight", lambda w: w.flatten(1)),
        (lambda: nn.ConvTranspose2d(3, 4, 3), "weight", lambda w: w.transpose(0, 1).flatten(1)),
        (lambda: nn.Embedding(7, 4), "weight", lambda w: w.T),
        (lambda: nn.LSTM(3, 4), "weight_ih_l0", lambda w: w.view(4, 4, 3).transpose(0, 1).flatten(1)),
    ],
)
def test_each_unit_s_part_of_a_direction_is_as_long_as_its_weights(make, name, by_unit):
    layer = make()
    weight, direction = by_unit(layer.get_parameter(name).detach()), by_unit(landscape.random_direction(layer)[name])
    assert direction.norm(dim=1) == pytest.approx(weight.norm(dim=1), rel=1e-5)
    assert not torch.allclose(direction.abs(), weight.abs())


def test_biases_norms_and_zeros_do_not_move_and_seeds_differ():
    network = nn.Sequential(nn.Linear(4, 6), nn.Unflatten(1, (2, 3)), nn.LayerNorm((2, 3)))
    network[0].weight.data[0] = 0
    network[0].weight.data[:, 1] = 0
    draws = [landscape.random_direction(network, *key) for key in ((0, 0), (0, 0), (0, 1), (1, 0))]
    assert list(draws[0]) == ["0.weight"]
    assert torch.equal(draws[0]["0.weight"] == 0, network[0].weight == 0)
    assert [torch.equal(each["0.weight"], draws[0]["0.weight"]) for each in draws] == [True, True, False, False]


def test_a_line_with_recomputed_statistics_is_that_of_networks_mixed_by_hand():
    first, second = (perceptron(seed, nn.BatchNorm1d(6)) for seed in (0, 1))
    found = landscape.measure(landscape.line(first, second), batches(10, 10, 1), points=5)
    assert found.axes[0].tolist() == [-0.5, 0, 0.5, 1, 1.5]
    x, y = map(torch.cat, zip(*batches(10, 10, 1), strict=True))
    for place, loss in zip(found.axes[0], found.loss, strict=True):
        mixed = copy.deepcopy(first)
        nn.utils.vector_to_parameters(torch.lerp(vector(first), vector(second), place), mixed.parameters())
        torch.optim.swa_utils.update_bn(batches(10, 10, 1)[:2], mixed)
        assert loss == pytest.approx(cross_entropy(mixed.eval()(x), y).item(), rel=1e-9)


class FineTuned(nn.Sequential):
    """Holds its BatchNorm in evaluation mode."""

    def train(self, mode=True):
        super().train(mode)[1].eval()
        return self


def test_a_frozen_batch_norm_keeps_its_statistics():
    networks = [FineTuned(*perceptron(seed, nn.BatchNorm1d(6))) for seed in (0, 1)]
    x, y = batches(9)[0]
    found = landscape.measure(landscape.line(*networks), batches(9), points=2, margin=0, statistics="anew")
    assert found.loss.tolist() == pytest.approx([cross_entropy(each.eval()(x), y).item() for each in networks])


def test_kept_statistics_are_each_network_s_own_at_its_end_and_valid_beyond():
    networks = [perceptron(seed, nn.BatchNorm1d(6)).eval() for seed in (0, 1)]
    networks[1][1].running_var *= 100
    for each in networks:
        each.register_buffer("mask", torch.tensor(-torch.inf))
    section = landscape.line(*networks)
    found = landscape.measure(section, batches(9), points=5, statistics="kept")
    x, y = batches(9)[0]
    assert found.loss[[1, 3]].tolist() == pytest.approx([cross_entropy(each(x), y).item() for each in networks])
    assert np.isfinite(found.loss).all()
    section.move(0.0)
    assert networks[0].mask == -torch.inf


def test_a_plane_goes_through_its_three_networks_and_keeps_distances():
    networks = [perceptron(seed) for seed in range(3)]
    given, section = [vector(each) for each in networks], landscape.plane(*networks)

    def at(*point):
        section.move(*point)
        return vector(networks[0])

    for mark, weights in zip(section.marks, given, strict=True):
        assert at(*mark) == pytest.approx(weights, abs=1e-12)
    assert (at(0.1, -0.2) - at(0.4, 0.2)).norm() == pytest.approx(0.5 * (given[1] - given[0]).norm())


def test_a_bent_path_goes_round_the_barrier_between_two_minima():
    """Two units that swap their parts: both networks are exact, and their mean answers 0."""
    networks = [nn.Sequential(nn.Linear(2, 3, bias=False), nn.Linear(3, 2, bias=False)) for _ in range(2)]
    for sign, each in zip((1, -1), networks, strict=True):
        each[0].weight.data = sign * torch.tensor([[1.0, 0.1], [0.1, 1.0], [0.3, 0.0]])
        each[1].weight.data = torch.linalg.pinv(each[0].weight.data)
    data = [(torch.eye(2), torch.eye(2))]
    path = landscape.bent_path(*networks, data, mse_loss, steps=300, lr=0.05)
    straight, bent = landscape.measure(path, data, mse_loss, points=11).loss.T
    assert straight == pytest.approx(0.5 * (1 - (1 - 2 * np.linspace(0, 1, 11)) ** 2) ** 2, abs=1e-6)
    assert bent[[0, -1]] == pytest.approx(0, abs=1e-10)
    assert bent.max() < 0.25
    path.move(0.5, 1.0)
    assert networks[0][0].weight[2, 1] == 0


def test_a_bend_resumes_from_its_state_with_the_same_bits():
    def bend():
        return landscape.Bend(*(perceptron(seed, nn.Dropout()) for seed in (0, 1)), steps=6)

    whole, begun, resumed = bend(), bend(), bend()
    for _ in range(2):
        begun.step(*batches(8)[0])
    resumed.load_state_dict(begun.state_dict())
    for each in (whole, resumed):
        while each.made < 6:
            each.step(*batches(8)[0])
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)


class Restless(nn.Module):
    """Draws in evaluation, and writes into its input."""

    def forward(self, x):
        return x.mul_(2) + torch.rand_like(x)


def test_networks_batches_and_generators_are_left_as_they_were_even_after_an_error():
    first, second = (nn.Sequential(Restless(), perceptron(seed, nn.BatchNorm1d(6))) for seed in (0, 1))
    first[1][2].eval()
    first[1][0].bias.requires_grad_(False)
    data, before, chance = batches(8), copy.deepcopy([first, second]), rng_state()
    path = landscape.bent_path(first, second, data, steps=3)
    found = landscape.measure(path, DataLoader(data, batch_size=None), points=3)
    with pytest.raises(ZeroDivisionError):
        landscape.measure(path, data, lambda *_: 1 / 0)
    assert found.loss[0, 0] == found.loss[0, 1]
    torch.testing.assert_close(rng_state(), chance)
    assert torch.equal(data[0][0], batches(8)[0][0])
    for now, then in zip((first, second), before, strict=True):
        torch.testing.assert_close(now.state_dict(), then.state_dict(), rtol=0, atol=0)
        assert [each.training for each in now.modules()] == [each.training for each in then.modules()]
        assert [(p.grad, p.requires_grad) for p in now.parameters()] == [
            (None, p.requires_grad) for p in then.parameters()
        ]


def test_a_network_is_no_slice():
    with pytest.raises(TypeError, match=r"give random_plane\(network\)"):
        landscape.measure(perceptron(0), batches(2))


def scaled(factor):
    network = perceptron(0)
    nn.utils.vector_to_parameters(factor * vector(network), network.parameters())
    return network


def around(data, **options):
    return landscape.measure(landscape.random_plane(perceptron(0)), data, **options)


def bent(data, *loss, **options):
    return landscape.bent_path(perceptron(0), perceptron(1), data, *loss, **options)


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (
            lambda: landscape.line(perceptron(0), perceptron(1, width=5)),
            r"0.weight is \(6, 4\) in network 1 and \(5, 4",
        ),
        (lambda: landscape.line(perceptron(0, bias=False), perceptron(1)), "0.bias is missing in network 1"),
        (lambda: landscape.line(perceptron(0), perceptron(0)), "same weights"),
        (lambda: landscape.line(perceptron(0), scaled(torch.nan)), "network 2 is not finite"),
        (lambda: landscape.plane(scaled(1), scaled(2), scaled(4)), "on one line"),
        (lambda: landscape.random_plane(nn.BatchNorm1d(3)), "no weights"),
        (lambda: landscape.random_plane(scaled(torch.inf)), "not finite"),
        (lambda: around([]), "no samples"),
        (lambda: around(batches(2)[0]), "pair of tensors"),
        (lambda: around(batches(2), points=1), "at least 2"),
        (lambda: around(batches(2), margin=0), "margin must be above 0"),
        (lambda: around(batches(2), statistics="new"), "did you mean 'anew'"),
        (lambda: around(batches(2), calibration=batches(2)), "statistics are kept"),
        (lambda: bent(iter(batches(2)), steps=2), "ended after 1 of 2 steps"),
        (lambda: bent(batches(2), lambda answer, _: answer.sum() / 0), "not finite in step 1"),
        (lambda: bent(batches(2), steps=1).axes(margin=1), "margin must be 0"),
    ],
)
def test_bad_input_is_refused(call, said):
    with pytest.raises(ValueError, match=said):
        call()


def test_complex_parameters_move_with_the_others():
    networks = [nn.ParameterList([torch.tensor([value])]) for value in (0j, 2 + 0j, 2j)]
    section = landscape.plane(*networks)
    assert section.marks[2] == (0.0, 1.0)
    section.move(0.5, 0.5)
    assert networks[0][0].item() == 1 + 1j
