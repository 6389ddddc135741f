"""The steps of `auto` for 16-bit weights and for sparse gradients."""

import copy

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

import structlearn
from structlearn import methods as m


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("is_matrix", [False, True])
def test_steps_far_below_the_spacing_of_16_bits_add_up_as_in_float32(dtype, is_matrix):
    moved = []
    for kind in (torch.float32, dtype):
        torch.manual_seed(0)
        weight = nn.Parameter(torch.ones(8, 8, dtype=kind))
        optimizer = m.auto().optimizer([weight])
        optimizer.scale, optimizer.rows, optimizer.matrices = 4e-4, 1000, {weight} if is_matrix else set()
        sizes = torch.logspace(-5, 0, 8)  # the small squares underflow in float16
        for step in range(300):
            optimizer.lead_share = 0.2 if step < 200 else 0.1
            weight.grad = (sizes * (1 + torch.randn(8, 8))).to(dtype).to(kind)
            optimizer.step()
        moved.append(1 - weight.detach().float() + optimizer.lead(weight))
    assert moved[0].max() > 0.03
    torch.testing.assert_close(moved[1], moved[0], rtol=0, atol=torch.finfo(dtype).eps / 2)


def started(dtype=torch.float32, *, sparse=True, rows=900):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(rows, 8, sparse=sparse), nn.Linear(8, 1)).to(dtype)
    return model, structlearn.optimizer(model, m.auto())


def train(model, optimizer, steps):
    for step in steps:
        tokens = (torch.arange(16) * step) % 50
        (model(tokens)[:, 0].float() - tokens.sin()).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("sparse", [False, True])
def test_a_resumed_training_has_the_same_bits(dtype, sparse):
    whole, resumed = started(dtype, sparse=sparse), started(dtype, sparse=sparse)
    train(*whole, range(10))
    for part, state in zip(resumed, copy.deepcopy([part.state_dict() for part in whole]), strict=True):
        part.load_state_dict(state)
    for pair in (whole, resumed):
        train(*pair, range(10, 20))
    torch.testing.assert_close(resumed[0].state_dict(), whole[0].state_dict(), rtol=0, atol=0)


def test_the_steps_of_rows_survive_a_checkpoint_that_keeps_only_the_keys_of_a_new_optimizer():
    whole, (model, optimizer) = started(), started()
    train(*whole, range(10))
    state = copy.deepcopy(whole[1].state_dict())
    counts = state["state"][0].pop("row_steps")
    optimizer.load_state_dict(state)
    assert optimizer.state[model[0].weight]["row_steps"].equal(counts)


def test_a_row_takes_the_steps_of_the_three_sequences_when_it_has_a_gradient():
    table = nn.Embedding(3, 4, sparse=True).double()
    optimizer = m.auto(weight_decay=0.5).optimizer([table.weight])
    optimizer.scale = 0.1
    start = table.weight.detach().clone()
    z, squares, iterates = start[0], 0, []
    for step in range(1, 61):
        gradient = nn.functional.normalize(torch.randn(4, dtype=torch.float64), dim=0)
        optimizer.zero_grad()
        table(torch.tensor([step % 2])).backward(gradient[None])
        optimizer.step()
        if step % 2 == 0:
            squares = 0.99 * squares + 0.01 * gradient**2
            direction = 2**0.5 * gradient / ((squares / (1 - 0.99 ** (step // 2))).sqrt() + 1e-8)
            z = z - 0.1 * min(1, step / 40) * (0.5 * z + direction)
            iterates.append(z)
    shares = torch.arange(1, 31).double() ** 2
    x = shares @ torch.stack(iterates) / shares.sum()
    torch.testing.assert_close((table.weight - optimizer.lead(table.weight))[0], x)
    torch.testing.assert_close(table.weight[0], x.lerp(z, 0.2))
    assert table.weight[2].equal(start[2])


def test_a_sparse_gradient_shows_that_a_bare_parameter_is_a_table():
    model = nn.Sequential(nn.Embedding(900, 8, sparse=True), nn.Linear(8, 1))
    optimizer = structlearn.optimizer(model.parameters(), m.clip(norm=0.05))
    train(model, optimizer, range(2))
    assert "for new embeddings: 0\n" in optimizer.explain()
    assert optimizer.describe_step(model[0].weight) == "sparse Adam"


def test_a_sparse_step_computes_nothing_of_the_size_of_the_table():
    class LargeResults(TorchFunctionMode):
        def __torch_function__(self, function, _types, args=(), kwargs=None):
            result = function(*args, **(kwargs or {}))
            for tensor in result if isinstance(result, list | tuple) else [result]:
                is_large = isinstance(tensor, torch.Tensor) and not tensor.is_sparse and tensor.numel() >= 50_000
                if is_large and function.__name__ not in views:
                    names.add(function.__name__)
            return result

    views = {"detach", "permute", "squeeze", "reshape"}  # of which the search for writes takes its sample
    names, pair = set(), started(rows=50_000)
    train(*pair, range(1))
    with LargeResults():
        train(*pair, range(1, 20))
    assert names == {"index_copy_"}
