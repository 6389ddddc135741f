"""The loops in C against torch's operators: on a CPU they give the same bits."""

import math
import platform
import random

import pytest
import torch
from torch import nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed import fused_rounds, gossip, local_sgd, mean_transport, slice_owner
from structlearn.hpc.exchange.compressed.codecs import CODECS, int4_scales, sign_scales
from structlearn.hpc.exchange.compressed.fused_rounds import FusedRounds, build_rounds, load_kernels
from structlearn.hpc.exchange.compressed.rounds import Rounds
from structlearn.hpc.exchange.messages import flat_weights
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.structure import Plan, Structure
from structlearn.torch_utils.c_kernels import compile_library
from tests.support import channel
from tests.support.random_passes import PASSES, run_pass

pytestmark = [pytest.mark.cpu, pytest.mark.needs("cc")]


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def assert_passes_agree(kernels, name, compress, seeds):
    codec = CODECS[compress]
    for seed in seeds:
        assert_same(run_pass(name, FusedRounds(codec, kernels), seed), run_pass(name, Rounds(codec), seed))


@pytest.mark.parametrize("compress", CODECS)
@pytest.mark.parametrize("name", PASSES)
def test_a_random_pass_gives_the_same_bits(name, compress, monkeypatch):
    monkeypatch.setattr(flat_weights, "CPU_CHUNK_NUMEL", 1024)
    assert_passes_agree(load_kernels(), name, compress, range(30))


@pytest.mark.parametrize("name", PASSES)
def test_threads_change_no_bit(name, monkeypatch):
    monkeypatch.setattr(fused_rounds, "BLOCKS_PER_THREAD", 1)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 3)
    assert_passes_agree(load_kernels(), name, "sign", range(8))


@pytest.mark.skipif(platform.machine() != "x86_64", reason="these are flags for x86")
@pytest.mark.parametrize("flag", ["-mno-avx512f", "-mno-sse3"])
def test_a_processor_with_narrower_vectors_gives_the_same_bits(flag):
    kernels = compile_library(fused_rounds.SOURCE, *fused_rounds.FLAGS, flag)
    for name in PASSES:
        for compress in CODECS:
            assert_passes_agree(kernels, name, compress, range(3))


def test_a_compiler_that_reorders_arithmetic_by_default_gives_the_same_bits(monkeypatch):
    """Intel's does, and does not define __FAST_MATH__."""
    monkeypatch.setenv("CC", "cc -fassociative-math -freciprocal-math -fno-signed-zeros -fno-trapping-math")
    kernels = compile_library(fused_rounds.SOURCE, *fused_rounds.FLAGS, "-DNOT_THE_CACHED_LIBRARY")
    for name in PASSES:
        assert_passes_agree(kernels, name, "int8", range(5))


@pytest.mark.parametrize("compress", ["sign", "int4"])
def test_blocks_at_the_limits_between_two_scales_get_the_same_bytes(compress):
    codec, blocks = CODECS[compress], torch.randn(4 * 253, 256)
    table, order = (sign_scales, 1) if compress == "sign" else (int4_scales, math.inf)
    blocks *= (table(blocks.device).limits[1:-1].repeat(4) / blocks.norm(order, dim=1))[:, None]
    expected = codec.encode(blocks)
    assert_same(FusedRounds(codec, load_kernels()).encode_with_feedback_(blocks, torch.empty_like(expected)), expected)


def test_only_float32_blocks_are_fused_and_only_with_a_compiler(monkeypatch):
    def kind(dtype):
        return type(build_rounds(CODECS["sign"], flat_weights.FlatWeights(nn.Linear(3, 3, dtype=dtype))))

    assert [kind(torch.float32), kind(torch.float16), kind(torch.float64)] == [FusedRounds, FusedRounds, Rounds]
    monkeypatch.setattr(fused_rounds, "compile_library", lambda *_: None)
    assert kind(torch.float32) is Rounds


@pytest.mark.parametrize("shape", [(1, 3, 33), (1, 4, 32)])
def test_a_message_of_another_size_is_refused_before_it_is_read(shape):
    with pytest.raises(ValueError, match="4 contiguous rows of 33"):
        FusedRounds(CODECS["sign"], load_kernels()).add_sum_(torch.zeros(4, 256), torch.zeros(shape, dtype=torch.uint8))


def test_autograd_notices_that_a_weight_was_changed_in_place():
    codec, weight = CODECS["sign"], nn.Parameter(torch.ones(1, 256))
    loss = weight.square().sum()
    FusedRounds(codec, load_kernels()).add_sum_(weight.detach(), codec.encode(weight.detach())[None])
    with pytest.raises(RuntimeError, match="inplace operation"):
        loss.backward()


def odd_model(dtype):
    torch.manual_seed(0)
    layers = [nn.Conv2d(3, 7, 3), nn.Flatten(), nn.Linear(7, 131), nn.Tanh(), nn.Linear(131, 23)]
    return nn.Sequential(*layers).to(dtype, memory_format=torch.channels_last)


class Ranks:
    """Ranks that take seeded steps. `fused` says which of them have a compiler."""

    def __init__(self, monkeypatch, exchange, dtype, fused):
        self.models, self.dtype = [odd_model(dtype) for _ in fused], dtype
        self.world, self.steps = channel.World(len(fused)), 0
        config = validate_config({"exchange": {"consensus_every": None, **exchange}})
        self.is_asynchronous = config.exchange.is_asynchronous

        def rounds_of_rank(codec, weights):
            return FusedRounds(codec, load_kernels()) if fused[self.models.index(weights._model)] else Rounds(codec)

        def build(comm):
            model = self.models[comm.rank]
            optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
            return build_exchange(config, comm, model, optimizer, PauseSchedule(10**6, None, comm.size))

        for module in (gossip, local_sgd, slice_owner):
            monkeypatch.setattr(module, "build_rounds", rounds_of_rank)
        monkeypatch.setattr(mean_transport, "clock", lambda: self.steps)
        self.exchanges = channel.together(self.world, build)

    def together(self, body):
        channel.together(self.world, lambda comm: body(self.exchanges[comm.rank]))

    def step(self):
        self.steps += 1
        for model in self.models:
            for weight in model.parameters():
                weight.detach().add_(torch.randn_like(weight), alpha=0.01)
        if not self.is_asynchronous:
            self.together(lambda exchange: exchange.after_step(self.steps))
            return
        for exchange in random.Random(self.steps).sample(self.exchanges, len(self.exchanges)):
            exchange.after_step(self.steps)
        for exchange in self.exchanges * 5:
            exchange.transport.progress()

    def pause(self, exchange):
        if self.is_asynchronous:
            while exchange.check_pause(self.steps, requested=True) is None:
                exchange.transport.progress()
            exchange.check_pause(self.steps, requested=False)
        exchange.quiesce()

    def train_with_cuts(self):
        for width in (131, 66):
            self.together(lambda exchange: exchange.resume(0, self.steps))
            for _ in range(5):
                self.step()
            self.together(self.pause)
            for model, exchange in zip(self.models, self.exchanges, strict=True):
                structure = Structure(model, torch.zeros(2, 3, 3, 3, dtype=self.dtype))
                (name,) = (name for name, units in structure.widths.items() if units == width)
                exchange.restructure(CutTransform(structure.apply(Plan({name: tuple(range(0, width, 2))})), {}))
        return [model.state_dict() for model in self.models]


@pytest.mark.parametrize(("dtype", "size"), [(torch.float32, 3), (torch.bfloat16, 2), (torch.float16, 3)])
@pytest.mark.parametrize(
    "exchange",
    [{"name": "persyn"}, {"name": "gossip", "progress": "inline"}, {"name": "async_mean", "progress": "inline"}],
    ids=lambda exchange: exchange["name"],
)
def test_ranks_with_and_without_a_compiler_share_a_run_through_cuts(exchange, dtype, size, monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 2000)
    expected = Ranks(monkeypatch, exchange, dtype, [False] * size).train_with_cuts()
    monkeypatch.setattr(flat_weights, "CPU_MIN_VIEWED_NUMEL", 256)
    assert_same(Ranks(monkeypatch, exchange, dtype, [True, False, True][:size]).train_with_cuts(), expected)
