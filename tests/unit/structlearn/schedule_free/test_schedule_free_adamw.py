"""Schedule-Free AdamW against the `schedulefree` package, and against the three sequences of the paper."""

import copy

import pytest
import torch
from torch import nn

from structlearn.schedule_free import ScheduleFreeAdamW

SETTINGS = [
    {},
    {"weight_decay": 0.3},
    {"warmup_steps": 4, "r": 2.0, "betas": (0.8, 0.99), "weight_decay": 0.1},
    {"lr": 2.0, "weight_decay": 1.0, "betas": (0.5, 0.9)},  # (1 - beta) lr decay = 1
]


def random(*shape, seed=0, dtype=torch.float64):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=dtype)


def stepped(start, gradients, **options):
    """Return the weights and their average after a step for each gradient."""
    parameter = nn.Parameter(start)
    optimizer = ScheduleFreeAdamW([parameter], **{"lr": 0.1} | options)
    for each in gradients:
        parameter.grad = each
        optimizer.step()
    return parameter.detach(), parameter.detach() - optimizer.lead(parameter)


def by_the_paper(start, gradients, *, lr=0.1, betas=(0.9, 0.999), weight_decay=0.0, warmup_steps=1, r=0.0):
    x, y, z, squares, total = start, start, start, 0.0, 0.0
    for t, gradient in enumerate(gradients, 1):
        rate = lr * min(1, t / warmup_steps)
        squares = betas[1] * squares + (1 - betas[1]) * gradient**2
        z = z - rate * (gradient / ((squares / (1 - betas[1] ** t)).sqrt() + 1e-8) + weight_decay * y)
        total += t**r * rate**2
        x = x + t**r * rate**2 / total * (z - x)
        y = betas[0] * x + (1 - betas[0]) * z
    return y, x


@pytest.mark.parametrize("options", SETTINGS)
def test_the_weights_and_their_average_are_those_of_the_paper(options):
    start, gradients = random(37), random(12, 37, seed=1)
    expected = by_the_paper(start, gradients, **options)
    torch.testing.assert_close(stepped(start.clone(), gradients, **options), expected, rtol=0, atol=1e-11)


@pytest.mark.parametrize("options", SETTINGS)
def test_groups_and_parameters_without_gradient_equal_the_package(options):
    package = pytest.importorskip("schedulefree")
    results = []
    for kind in (ScheduleFreeAdamW, package.AdamWScheduleFree):
        weight, bias, unused = (nn.Parameter(random(*shape)) for shape in [(5, 3), (5,), (2,)])
        groups = [{"params": [weight, unused]}, {"params": [bias], "lr": 0.03, "weight_decay": 0.0}]
        optimizer = kind(groups, **{"lr": 0.1} | options)
        getattr(optimizer, "train", lambda: None)()
        for step in range(15):
            optimizer.zero_grad()
            outputs = random(4, 3, seed=step) @ weight.T
            (outputs + bias if step < 10 else outputs).sin().sum().backward()
            optimizer.step()
        training = [each.detach().clone() for each in (weight, bias, unused)]
        if kind is ScheduleFreeAdamW:
            assert optimizer.lead(unused) is None
            results.append((training, [each - optimizer.lead(each) for each in (weight, bias)]))
        else:
            optimizer.eval()
            results.append((training, [weight, bias]))
    torch.testing.assert_close(*results, rtol=0, atol=1e-10)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_a_step_leaves_the_gradients_alone(dtype):
    gradients = random(3, 67).to(dtype)
    before = gradients.clone()
    stepped(random(67).to(dtype), gradients, weight_decay=0.1)
    assert gradients.equal(before)


LAYOUTS = {
    "contiguous": torch.clone,
    "channels_last": lambda each: each.contiguous(memory_format=torch.channels_last),
    "with_gaps": lambda each: torch.stack([each, each], -1)[..., 0],
}


@pytest.mark.parametrize("of_gradients", [*LAYOUTS, "sparse"])
@pytest.mark.parametrize("of_weights", LAYOUTS)
def test_the_memory_layout_does_not_matter(of_weights, of_gradients):
    start, gradients = random(4, 3, 2, 2), random(4, 4, 3, 2, 2, seed=1)
    convert = LAYOUTS.get(of_gradients, torch.Tensor.to_sparse)
    found = stepped(LAYOUTS[of_weights](start), map(convert, gradients), weight_decay=0.1)
    torch.testing.assert_close(found, by_the_paper(start, gradients, weight_decay=0.1))


@pytest.mark.parametrize("conjugate", [False, True])
def test_a_complex_weight_is_a_pair_of_real_ones(conjugate):
    start, gradients = random(5, dtype=torch.complex128), random(4, 5, seed=1, dtype=torch.complex128)
    gradients = gradients.conj() if conjugate else gradients
    expected = by_the_paper(torch.view_as_real(start), torch.view_as_real(gradients.resolve_conj()))
    torch.testing.assert_close(tuple(map(torch.view_as_real, stepped(start.clone(), gradients))), expected)


def test_bfloat16_follows_within_its_rounding():
    start, gradients = random(64).bfloat16(), (1 + random(6, 64, seed=1)).bfloat16()
    found = [each.double() for each in stepped(start.clone(), gradients)]
    torch.testing.assert_close(found, list(by_the_paper(start.double(), gradients.double())), rtol=0.02, atol=0.01)


def test_an_amended_step_moves_the_average_as_a_step_of_z_does():
    parameter, change = nn.Parameter(random(5)), random(5, seed=2)
    optimizer = ScheduleFreeAdamW([parameter], lr=0.1, betas=(0.9, 0.999))
    for gradient in random(4, 5, seed=1):
        parameter.grad = gradient
        optimizer.step()
    before = parameter.detach() - optimizer.lead(parameter)
    with optimizer.amending_step():  # the fourth z is a quarter of x, and y = 0.9 x + 0.1 z
        parameter.detach().add_((0.9 / 4 + 0.1) * change)
    torch.testing.assert_close(parameter.detach() - optimizer.lead(parameter), before + change / 4)


def test_the_rate_zero_moves_nothing():
    start = random(5)
    assert all(each.equal(start) for each in stepped(start.clone(), random(3, 5), lr=0.0, weight_decay=0.1))


def test_a_copy_continues_alike():
    weight = nn.Parameter(random(5))
    optimizer = ScheduleFreeAdamW([weight], lr=0.1)
    optimizer.scale, optimizer.factors = 0.5, {weight: 3.0}
    for gradient in random(3, 5):
        weight.grad = gradient
        optimizer.step()
    other_weight, other = copy.deepcopy((weight, optimizer))
    other_weight.grad = weight.grad
    optimizer.step()
    other.step()
    assert other_weight.equal(weight)
    torch.testing.assert_close(weight.detach(), by_the_paper(random(5), random(3, 5)[[0, 1, 2, 2]], lr=0.15)[0])


@pytest.mark.parametrize("options", [{"lr": -1.0}, {"betas": (1.0, 0.9)}, {"eps": 0.0}, {"weight_decay": -0.1}])
def test_bad_options_are_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        ScheduleFreeAdamW([nn.Parameter(random(2))], **options)
