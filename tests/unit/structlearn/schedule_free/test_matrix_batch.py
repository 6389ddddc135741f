"""Matrix steps in batches, in other layouts and on shards, against plain formulas and against one matrix at a time."""

import copy
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest
import torch
from torch import distributed, nn

from structlearn import methods
from structlearn.schedule_free import auto_optimizer, matrix_batch
from structlearn.schedule_free.block_products import RowBlocks
from structlearn.schedule_free.lead_update import LeadUpdate
from structlearn.torch_utils.row_shards import RowShard

pytestmark = pytest.mark.device_ci

SHAPES = [(6, 8), (6, 8), (6, 8), (4, 3, 2, 2), (5, 3, 1, 1), (7, 1)]


def start(layout=torch.contiguous_format, dtype=torch.float64):
    torch.manual_seed(0)
    values = [torch.randn(shape, dtype=dtype) for shape in SHAPES]
    weights = [nn.Parameter(value.to(memory_format=layout) if value.dim() == 4 else value) for value in values]
    optimizer = methods.auto(weight_decay=0.1).optimizer(weights)
    optimizer.scale, optimizer.rows, optimizer.matrices = 0.1, 1000, set(weights)
    return weights, optimizer


def train(weights, optimizer, steps):
    for step in steps:
        torch.manual_seed(step)
        for weight in weights:
            weight.grad = torch.empty_like(weight).copy_(torch.randn(weight.shape) * (1000 if step == 3 else 1))
        if step == 6:  # its stack falls behind, and leaves its batch
            weights[1].grad = None
        optimizer.step()
    return weights


@pytest.fixture(autouse=True)
def a_stack_for_each_matrix(monkeypatch):
    monkeypatch.setattr(auto_optimizer, "MAX_BATCH_WEIGHTS", 1)


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
def test_a_batch_takes_the_steps_of_its_single_stacks(layout, monkeypatch):
    together = train(*start(layout), range(10))
    for limit in ("CPU_BATCH_WEIGHTS", "MAX_GPU_BATCH_WEIGHTS", "MAX_KEPT_WEIGHTS"):
        monkeypatch.setattr(matrix_batch, limit, 0)
    torch.testing.assert_close(together, train(*start(), range(10)))


def test_float32_has_the_peak_norm_and_the_steps_of_float64():
    (exact, in_float64), (weights, optimizer) = start(), start(dtype=torch.float32)
    for weight, value in zip(weights, exact, strict=True):
        weight.data.copy_(value)
    train(exact, in_float64, range(8))
    torch.testing.assert_close(train(weights, optimizer, range(8)), exact, check_dtype=False, rtol=0, atol=1e-4)
    assert optimizer.gradient_unit() == pytest.approx(in_float64.gradient_unit(), rel=1e-5)


@pytest.mark.parametrize("spike_step", [0, 3])
def test_a_spike_whose_norm_overflows_float16_is_clipped(spike_step):
    (weights, optimizer), (exact, in_float32) = start(dtype=torch.float16), start(dtype=torch.float32)
    for weight, value in zip(weights, exact, strict=True):
        value.data.copy_(weight)
    for step in range(6):
        for weight, value in zip(weights, exact, strict=True):
            weight.grad = torch.randn_like(weight).clamp(-2, 2) * (30_000 if step == spike_step else 100)
            value.grad = weight.grad.float()
        optimizer.step()
        in_float32.step()
    assert optimizer.gradient_unit() == pytest.approx(in_float32.gradient_unit(), rel=1e-5)
    torch.testing.assert_close(weights, exact, check_dtype=False, rtol=0, atol=3e-3)


@pytest.mark.parametrize("has_floors", [True, False])
def test_an_earlier_state_repeats_its_steps(has_floors):
    weights, optimizer = start(torch.channels_last)
    train(weights, optimizer, range(5))
    values, state, shared = copy.deepcopy([weights, optimizer.state_dict(), optimizer.shared_state()])
    expected = copy.deepcopy(train(weights, optimizer, range(5, 10)))
    if not has_floors:  # as 0.1.3 stored it
        for index, (_, stack) in enumerate(shared["stacks"]):
            del stack["has_added_floors"]
            state["state"][index]["exp_avg_sq"] -= stack["tensors"][-1].squeeze()
    for weight, value in zip(weights, values, strict=True):
        weight.data.copy_(value)
    optimizer.load_state_dict(state)
    optimizer.load_shared_state(shared)
    torch.testing.assert_close(
        train(weights, optimizer, range(5, 10)), expected, rtol=0, atol=0 if has_floors else 1e-12
    )


@pytest.mark.cpu
def test_a_compiled_step_is_the_same_step():
    weights, optimizer = start()
    optimizer.step = torch.compile(optimizer.step, backend="eager")
    torch.testing.assert_close(train(weights, optimizer, range(3)), train(*start(), range(3)), rtol=0, atol=0)


def test_a_copy_of_the_optimizer_takes_the_same_steps():
    original = start()
    train(*original, range(3))
    copied = copy.deepcopy(original)
    torch.testing.assert_close(train(*copied, range(3, 6)), train(*original, range(3, 6)), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("shrink", "newest", "share"), [(0, 0.5, 0.2), (0.5, 0.01, 1e-4), (1e-4, 2e-5, 0.2), (0, 1e-9, 0.9)]
)
def test_the_fused_update_equals_the_three_sequences(shrink, newest, share):
    """In the last two cases, the dampening of the kernel rounds to 1."""
    x, z, direction = torch.randn(3, 5, 9, dtype=torch.float64)
    weight, lead = x.lerp(z, share).float(), (share * (z - x)).float().T.contiguous().T
    update = LeadUpdate.of_step(0.1, shrink, newest, share)
    update.apply([weight], [lead], [direction.float() * update.direction_scale(torch.float32)])
    z = (1 - shrink) * z - 0.1 * direction
    x = x.lerp(z, newest)
    torch.testing.assert_close(weight, x.lerp(z, share).float(), rtol=0, atol=1e-6)
    torch.testing.assert_close(lead / share, (z - x).float(), rtol=0, atol=2e-6)


@pytest.mark.cpu
@pytest.mark.parametrize(
    ("length", "block", "ranks"), [(16, 4, 2), (18, 4, 5), (16, 8, 8), (31, 4, 3), (11, 4, 4), (5, 5, 4), (7, 3, 1)]
)
def test_each_rank_computes_its_rows_of_a_product(length, block, ranks, monkeypatch):
    barrier, sent = Barrier(ranks, timeout=60), {}

    def all_to_all(incoming, outgoing, received_counts, sent_counts, group):
        sent[group] = outgoing.split(sent_counts)
        barrier.wait()
        parts = [sent[peer][group] for peer in range(ranks)]
        assert list(map(len, parts)) == received_counts
        assert len(incoming) <= 2 * (block - 1)
        incoming.copy_(torch.cat(parts))

    def compute(rank):
        shard = RowShard(length, rank, ranks, group=rank, device_type="cpu")
        blocks, own = RowBlocks(shard, block), matrices[:, list(shard.rows)]
        completed, product, covariances = blocks.complete(own), torch.empty_like(own), torch.zeros_like(factors)
        blocks.multiply(factors, completed, product)
        blocks.add_covariances(completed, covariances, 0.5)
        return product, covariances

    monkeypatch.setattr(distributed, "all_to_all_single", all_to_all)
    monkeypatch.setattr(distributed, "all_reduce", lambda *_, **__: None)  # the test adds the parts
    count, remainder = divmod(length, block)
    matrices, factors = torch.randn(2, length, 3), torch.randn(2 * count, block, block)
    with ThreadPoolExecutor(ranks) as pool:
        products, covariances = zip(*pool.map(compute, range(ranks)), strict=True)
    dense = torch.stack([torch.block_diag(*blocks, torch.eye(remainder)) for blocks in factors.chunk(2)])
    torch.testing.assert_close(torch.cat(products, 1), dense @ matrices)
    blocks = matrices[:, : count * block].reshape(-1, block, 3)
    torch.testing.assert_close(sum(covariances), blocks @ blocks.mT)


@pytest.mark.cpu
def test_one_of_eight_shards_makes_an_eighth_of_the_products():
    from benchmarks.training.counted_steps import sharded_auto_flops

    assert 0 < 8 * sharded_auto_flops(8, 32) == sharded_auto_flops(1, 32)
