"""The parts of a step that `step_counts` counts at full size, and tests/cuda/test_step_counts.py on small models."""

import gc
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock, patch

import torch
from torch import Tensor, distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.flop_counter import FlopCounterMode

import structlearn
from benchmarks.operator_counter import Counts, OperatorCounter
from structlearn import methods
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.hpc.exchange.compressed.async_mean import AsyncMeanStrategy
from structlearn.hpc.exchange.compressed.gossip import CompressedGossipStrategy
from structlearn.hpc.exchange.compressed.local_sgd import CompressedLocalSgdStrategy
from structlearn.hpc.exchange.compressed.mean_transport import Arrivals
from structlearn.hpc.exchange.messages.exchanged_tensors import UntrainedTensors, weights_and_buffers
from structlearn.hpc.exchange.messages.flat_weights import FlatWeights
from structlearn.hpc.exchange.messages.message_format import Message, MessageHeader
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.slices import slice_views
from structlearn.regularizers.shade import variance
from structlearn.schedule_free.auto_rate import AutoRate
from structlearn.schedule_free.matrix_steps import MatrixStack

Batch = tuple[Tensor, Tensor]
"""Inputs and targets."""
RANKS = 8
STEPS = 10**6
AUTO_STEPS = {3073: 28, 3074: 16, 3076: 12, 3087: 4, 3088: 3, 3136: 1}
"""One step of each kind, and how many of 64 are like it: `auto` has work every 2, 4, 16 and 64 steps."""


def _cross_entropy(logits: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, -2), targets.flatten())


def _backward(model: nn.Module, loss_function: Callable[..., Tensor], batch: Batch) -> None:
    inputs, targets = batch
    model.zero_grad()
    with torch.autocast("cuda", torch.bfloat16):
        loss = loss_function(model(inputs), targets)
    with torch.autograd.set_multithreading_enabled(False):
        loss.backward()


def count_adamw(counter: OperatorCounter, model: nn.Module, batch: Batch) -> Counts:
    """Count the optimizer's step of fused AdamW."""
    counts = Counts()
    with counter:
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        _backward(model, _cross_entropy, batch)
        optimizer.step()
        with counter.counting(counts):
            optimizer.step()
    return counts


def count_auto(counter: OperatorCounter, model: nn.Module, batch: Batch) -> Counts:
    """Count the optimizer's step of `auto`, as a mean over 64 steps after the warm-up."""
    counts = Counts()
    with counter:
        run = structlearn.prepare(model, methods.auto(), task="sequence", steps=STEPS, trained=False, inplace=True)
        optimizer = run.optimizer()
        _backward(run.model, run.loss, batch)
        optimizer.step()
        clocks = [found for found in gc.get_objects() if type(found) in (AutoRate, MatrixStack)]
        for step, times in AUTO_STEPS.items():
            for clock in clocks:
                clock.steps = step - 1
            _backward(run.model, run.loss, batch)
            with counter.counting(counts, times / sum(AUTO_STEPS.values())):
                optimizer.step()
    return counts


def count_sgd(counter: OperatorCounter, model: nn.Module, batch: Batch, *, shade: bool = False) -> Counts:
    """Count a whole step with fused SGD: forward, backward and update."""
    options = {"lr": 1e-6, "momentum": 0.9, "fused": True}
    counts = Counts()
    # SHADE must not take the counter for a tracer, nor hide its work in a custom operator.
    with patch.multiple(
        variance,
        is_in_torch_dispatch_mode=lambda: False,
        _needs_operator=lambda _: False,
        _compile_or_eager=counter.as_compiled,
    ):
        if shade:
            example = torch.randn_like(batch[0][:2, :, :64, :64])
            run = structlearn.prepare(model, methods.shade(), example=example, steps=STEPS, trained=False, inplace=True)
            model, loss_function, optimizer = run.model, run.loss, run.optimizer(torch.optim.SGD, **options)
        else:
            loss_function, optimizer = _cross_entropy, torch.optim.SGD(model.parameters(), **options)
        for counted in (None, counts):  # the first step allocates the state
            with counter, counter.counting(counted):
                _backward(model, loss_function, batch)
                optimizer.step()
    return counts


class _OneOfMany(SingleProcess):
    """A rank whose messages go nowhere."""

    size = RANKS
    open_channel = Mock()


def _resume_alone(exchange: Any) -> None:
    with (
        patch.object(FlatWeights, "common", lambda weights, _comm, dtype=None: weights.zeros(dtype)),
        patch.object(AsynchronousExchange, "resume"),
    ):
        exchange.resume(0, 0)


def count_local_sgd(counter: OperatorCounter, model: nn.Module) -> Counts:
    """Count a step of the default local SGD, which applies one round and starts the next."""
    options, pauses = methods.local_sgd(consensus_every=None), PauseSchedule(STEPS, None, RANKS)
    optimizer = torch.optim.SGD(model.parameters())
    counts = Counts()
    with counter:
        exchange = CompressedLocalSgdStrategy(_OneOfMany(), model, optimizer, options, pauses, seed=0)
        _resume_alone(exchange)
        exchange.synchronize(1)
        with counter.counting(counts):
            exchange.synchronize(2)
        exchange.close()
    return counts


def count_gossip(counter: OperatorCounter, model: nn.Module) -> Counts:
    """Count a step of the default gossip, in which a rank replies to an offer and completes the swap."""
    options, pauses = methods.gossip(consensus_every=None), PauseSchedule(STEPS, None, RANKS)
    counts = Counts()
    with counter:
        exchange = CompressedGossipStrategy(_OneOfMany(), model, options, pauses, seed=0, deadline_s=60)
        _resume_alone(exchange)
        exchange._transport = Mock(arrived=(), **{"outbox.size.return_value": 0})  # noqa: SLF001
        exchange._send(1, [])  # noqa: SLF001
        exchange._unanswered[1] = exchange._offers.pop(1)  # noqa: SLF001
        with counter.counting(counts):
            exchange._communicate(1)  # noqa: SLF001
    return counts


def count_async_mean(counter: OperatorCounter, model: nn.Module) -> Counts:
    """Count a step of `async_mean` with momentum: a rank averages its slice, applies a mean and makes an offer."""
    options, pauses = methods.async_mean(consensus_every=None), PauseSchedule(STEPS, None, RANKS)
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    counts = Counts()
    with counter:
        exchange = AsyncMeanStrategy(_OneOfMany(), model, optimizer, options, pauses, seed=0, deadline_s=60)
        _resume_alone(exchange)
        owner = exchange._owner  # noqa: SLF001
        mean = owner.host_bytes(owner.slices[-1].stop, owner.codec.block_bytes).zero_()
        own_slice = owner.host_bytes(*mean[owner.slices[0]].shape)
        arrivals = Arrivals(rounds=1, means=[mean], last_steps=RANKS, include_offer=True)
        exchange._transport = Mock(take_arrivals=lambda: arrivals)  # noqa: SLF001
        for step in (1, 2):  # these make the first offer, and allocate the offset
            exchange._communicate(step)  # noqa: SLF001
        with counter.counting(counts):
            owner.start_mean(own_slice)
            exchange._communicate(3)  # noqa: SLF001
        torch.cuda.synchronize()
    return counts


def count_mixing(counter: OperatorCounter, model: nn.Module) -> Counts:
    """Count the mixing of one uncompressed gossip message into the weights and buffers."""
    counts = Counts()
    with counter:
        message = Message(slice_views(weights_and_buffers(model), 1), "float32", UntrainedTensors(model))
        message.pack(MessageHeader(push_sum_weight=1, step=0, slice=0, sent_ns=0))
        torch.cuda.synchronize()
        assert message.ready()
        with counter.counting(counts):
            message.mix(0, 0.5)
    return counts


def sharded_auto_flops(ranks: int, width: int) -> int:
    """Return the FLOPs of rank 0's matrix products in the first step of `auto`, for eight square layers on the CPU."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    def all_reduce(values: Tensor, *_args: Any, **_kwargs: Any) -> None:
        """Where each rank fills its own part of a message, repeat that of rank 0: the fake group sends nothing."""
        if not values.is_floating_point() and values.numel() % ranks == 0:
            parts = values.view(ranks, -1)
            parts[1:] = parts[0]

    def in_place_flops(_sum: torch.Size, left: torch.Size, right: torch.Size, **_kwargs: Any) -> int:
        return 2 * left.numel() * right[-1]

    distributed.init_process_group("fake", rank=0, world_size=ranks, store=FakeStore())
    try:
        model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(8)))
        fully_shard(model, mesh=init_device_mesh("cpu", (ranks,)))
        with patch.object(distributed, "all_reduce", all_reduce):
            optimizer = structlearn.prepare(model, methods.auto(), trained=False).optimizer()
            model(torch.randn(512, width)).square().mean().backward()
            with FlopCounterMode(display=False, custom_mapping={torch.ops.aten.baddbmm_: in_place_flops}) as flops:
                optimizer.step()
    finally:
        distributed.destroy_process_group()
    return flops.get_total_flops()
