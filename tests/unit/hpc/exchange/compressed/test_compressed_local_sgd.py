"""Compressed local SGD and DiLoCo among ranks that are threads, against algorithms written by hand."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from structlearn.hpc.config.checks.method_checks import method_problems
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.exchange import PauseSchedule, build_exchange
from structlearn.hpc.exchange.compressed.codecs import CODECS
from structlearn.hpc.exchange.messages import flat_weights
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.runtime.errors import RunError
from structlearn.structure import Plan, Structure
from tests.support import channel

NUMEL = 3072
"""The trained weights of `net`: 12 blocks, which 2, 3 and 4 ranks divide."""


def together(size, body, kind=channel.Rank):
    return channel.together(channel.World(size), body, kind)


def net():
    model = nn.Sequential(nn.Linear(40, 48, bias=False), nn.Tanh(), nn.Linear(48, 24, bias=False)).double()
    generator = torch.Generator().manual_seed(0)
    for each in model.parameters():
        nn.init.normal_(each, generator=generator)
    return model


def vector(model):
    return parameters_to_vector(model.parameters()).detach()


def progress(weights, step, rank):
    """An inner step: noise, and a pull to zero that makes it depend on the weights."""
    generator = torch.Generator().manual_seed(100 * step + rank)
    return 0.01 * (torch.randn(weights.shape, generator=generator, dtype=weights.dtype) - weights)


class Rank:
    def __init__(self, comm, model=None, pruning=None, **options):
        self.comm, self.model, self.step, self.made = comm, model or net(), 0, 0.0
        exchange = {"name": "persyn", "consensus_every": None, **options}
        config = validate_config({"exchange": exchange, "pruning": pruning or {"name": "none"}})
        optimizer = torch.optim.SGD(self.model.parameters())
        self.exchange = build_exchange(config, comm, self.model, optimizer, PauseSchedule(1000, None, comm.size))

    def train(self, steps, scale=1.0):
        self.exchange.resume(0, self.step)
        for _ in range(steps):
            self.step += 1
            change = scale * progress(vector(self.model), self.step, self.comm.rank)
            self.made = self.made + change if scale else self.made
            parameters = list(self.model.parameters())
            for each, part in zip(parameters, change.split([each.numel() for each in parameters]), strict=True):
                each.detach().add_(part.view_as(each))
            self.exchange.after_step(self.step)
        self.exchange.quiesce()
        return self

    def saved(self):
        return copy.deepcopy((self.model, self.exchange.state_dict()))


def by_hand(size, steps, tau, compress, delay):
    """Return the ranks' weights."""

    def lossy(values):
        return CODECS[compress].decode(CODECS[compress].encode(values.view(-1, 256))).view(-1).double()

    anchor = vector(net())
    weights, residuals = anchor.repeat(size, 1), torch.zeros(size, NUMEL, dtype=torch.float64)
    pending = []
    for step in range(1, steps + 1):
        weights += torch.stack([progress(each, step, rank) for rank, each in enumerate(weights)])
        for starts in (step % tau == 0, False):
            if pending and (starts or step >= pending[0] + delay):
                _, mean, changes = pending
                weights, anchor, pending = weights + mean - changes, anchor + mean, []
            if not starts:
                continue
            changes = (weights - anchor).bfloat16().double()
            residuals += changes
            sent = torch.stack([lossy(each) for each in residuals])
            total = sent.sum(0)
            for owner, shard in enumerate(torch.arange(NUMEL).chunk(size) if size > 2 else ()):
                exact = total[shard] - sent[owner, shard] + residuals[owner, shard]
                total[shard] = lossy(exact)
                sent[owner, shard] += total[shard] - sent[:, shard].sum(0)
            residuals -= sent
            pending = [step, total / size, changes]
    return weights


@pytest.mark.parametrize(
    ("size", "tau", "compress", "delay"),
    [(2, 1, "sign", None), (2, 3, "int8", 1), (3, 2, "sign", None), (4, 3, "sign", 0), (4, 2, "bf16", 9)],
)
def test_the_ranks_follow_the_algorithm_written_by_hand(size, tau, compress, delay):
    found = together(size, lambda comm: vector(Rank(comm, tau=tau, compress=compress, delay=delay).train(10).model))
    expected = by_hand(size, 10, tau, compress, tau if delay is None else delay)
    torch.testing.assert_close(torch.stack(found), expected, rtol=0, atol=3e-4 if compress == "bf16" else 1e-6)


@pytest.mark.parametrize("size", [2, 5])
@pytest.mark.parametrize("compress", ["bf16", "int8", "sign"])
def test_all_progress_arrives_in_the_end_and_the_anchors_have_the_same_bits(size, compress, monkeypatch):
    monkeypatch.setattr(flat_weights, "BUCKET_NUMEL", 1000)  # two buckets, both padded
    monkeypatch.setattr(flat_weights, "CPU_CHUNK_NUMEL", 1000)
    ranks = together(size, lambda comm: Rank(comm, tau=1, compress=compress).train(6).train(40, scale=0))
    expected = vector(net()) + sum(each.made for each in ranks) / size
    anchors = [each.exchange.state_dict()["outer"]["anchor"] for each in ranks]
    for each, anchor in zip(ranks, anchors, strict=True):
        assert (vector(each.model) - expected).norm() < 0.01 * (vector(net()) - expected).norm()
        assert torch.equal(anchor, anchors[0])


@pytest.mark.parametrize(("size", "delay"), [(2, None), (5, None), (3, 0)])
@pytest.mark.parametrize(
    "pruning", [{"name": "scalp"}, {"name": "norm"}, {"name": "bn_lasso"}, {"name": "shrinknets", "rule": "threshold"}]
)
def test_signs_leave_no_noise_in_the_mean_that_a_penalty_prunes(size, delay, pruning):
    ranks = together(size, lambda comm: Rank(comm, pruning=pruning, tau=1, compress="sign", delay=delay).train(7))
    mean = torch.stack([vector(rank.model) for rank in ranks]).mean(0)
    torch.testing.assert_close(mean, vector(net()) + sum(rank.made for rank in ranks) / size, rtol=0, atol=1e-6)


@pytest.mark.parametrize(
    ("pruning", "compress"),
    [({"name": "budget", "flops": 0.5}, "sign"), ({"name": "shrinknets"}, "sign"), ({"name": "scalp"}, "int8")],
)
def test_other_pruners_and_codecs_keep_the_error_in_the_residual(pruning, compress):
    found = together(2, lambda comm: vector(Rank(comm, pruning=pruning, tau=1, compress=compress).train(5).model))
    torch.testing.assert_close(torch.stack(found), by_hand(2, 5, 1, compress, 1), rtol=0, atol=1e-6)


@pytest.mark.parametrize("pruning", [None, {"name": "scalp"}], ids=["error in residual", "error in weights"])
def test_a_penalty_resumes_without_loss_wherever_the_saved_error_is(pruning):
    def body(comm):
        first = Rank(comm, pruning=pruning, tau=1, compress="sign").train(4)
        model, state = first.saved()
        resumed = Rank(comm, model, {"name": "scalp"}, tau=1, compress="sign")
        resumed.exchange.load_state_dict(state)
        resumed.step = 4
        return vector(resumed.train(1, scale=0).model) - first.made

    torch.testing.assert_close(torch.stack(together(3, body)).mean(0), vector(net()), rtol=0, atol=1e-6)


@pytest.mark.parametrize("size", [2, 3, 12])
def test_a_rank_sends_less_than_twice_its_encoded_weights_among_any_number_of_ranks(size):
    class Counting(channel.Rank):
        sent = 0

        def open_all_to_all(self):
            group = super().open_all_to_all()

            def start(out, into, label):
                self.sent += out[1:].numel()
                return group.start(out, into, label)

            return SimpleNamespace(start=start)

    for each in together(size, lambda comm: Rank(comm, tau=2, compress="sign").train(2), Counting):
        assert each.exchange.counters.bytes_sent == 12 * 33
        assert each.comm.sent == 2 * (size - 1) / size * 12 * 33


@pytest.mark.parametrize(
    "options", [{"compress": "sign"}, {"outer_momentum": 0.9}, {"compress": "int8", "outer_lr": 0.7}]
)
@pytest.mark.parametrize("stop", [4, 6])
def test_a_resumed_rank_ends_with_the_same_bits_also_with_a_round_pending(options, stop):
    def body(comm):
        whole = Rank(comm, tau=3, **options).train(10)
        model, state = Rank(comm, tau=3, **options).train(stop).saved()
        resumed = Rank(comm, model, tau=3, **options)
        resumed.exchange.load_state_dict(state)
        resumed.step = stop
        assert torch.equal(vector(resumed.train(10 - stop).model), vector(whole.model))

    together(3, body)


@pytest.mark.parametrize("size", [1, 5])
@pytest.mark.parametrize("delay", [0, None])
def test_other_ranks_inherit_the_residuals_and_the_pending_round(size, delay):
    before = together(3, lambda comm: Rank(comm, tau=2, compress="sign", delay=delay).train(7))
    expected = vector(net()) + sum(each.made for each in before) / 3
    mean = torch.stack([vector(each.model) for each in before]).mean(0)
    assert (mean - expected).abs().max() > 0.01

    def body(comm):
        rank = Rank(comm, tau=2, compress="int8")
        nn.utils.vector_to_parameters(mean.clone(), rank.model.parameters())
        rank.exchange.inherit_states((each.exchange.state_dict() for each in before), 3)
        return vector(rank.train(8, scale=0).model)

    for found in together(size, body):
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("pruning", [None, {"name": "scalp"}])
def test_a_cut_keeps_the_residuals_and_the_pending_round_of_the_remaining_weights(pruning):
    structures = [Structure(net(), torch.zeros(2, 40, dtype=torch.float64)) for _ in range(3)]
    (name,) = structures[0].widths

    def body(comm):
        structure = structures[comm.rank]
        rank = Rank(comm, structure.model, pruning, tau=1, compress="sign").train(5)
        shift = {"2.weight": torch.full((24, 48), 3.0, dtype=torch.float64)}
        rank.model[2].weight.detach().add_(3.0)
        rank.exchange.restructure(CutTransform(structure.apply(Plan({name: tuple(range(0, 48, 2))})), shift))
        return rank.train(40, scale=0)

    ranks = together(3, body)
    first, second = (vector(net()) + sum(each.made for each in ranks) / 3).split([40 * 48, 24 * 48])
    expected = torch.cat([first.view(48, 40)[::2].flatten(), second.view(24, 48)[:, ::2].flatten() + 3])
    for each in ranks:
        torch.testing.assert_close(vector(each.model), expected, rtol=0, atol=1e-3)


def test_frozen_weights_and_buffers_are_not_sent_and_any_layout_and_dtype_is():
    def body(comm):
        model = nn.ParameterDict({
            "frozen": nn.Parameter(torch.full((9000,), 0.3), requires_grad=False),
            "filters": torch.zeros(4, 3, 2, 2).to(memory_format=torch.channels_last),
            "complex": torch.zeros(5, dtype=torch.complex64),
            "short": torch.zeros(7, dtype=torch.bfloat16),
        })  # fmt: skip
        model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
        exchange = Rank(comm, model, tau=1, compress="bf16", delay=0).exchange
        exchange.resume(0, 0)
        for name in ("filters", "complex", "short"):
            model[name].detach().add_(torch.arange(model[name].numel()).view_as(model[name]) * 2 * comm.rank)
        exchange.after_step(1)
        for name in ("filters", "complex", "short"):
            assert model[name].flatten().tolist() == list(range(model[name].numel()))
        assert torch.equal(model["frozen"], torch.full((9000,), 0.3))
        assert model.mask.tolist() == [0.0, -torch.inf]
        assert exchange.counters.bytes_sent == 2 * 512

    together(2, body)


def test_weights_whose_data_is_replaced_are_still_exchanged():
    def body(comm):
        expected, rank = (Rank(comm, tau=1, compress="sign").train(2) for _ in range(2))
        for each in rank.model.parameters():
            each.data = each.data.clone()
        assert torch.equal(vector(rank.train(3).model), vector(expected.train(3).model))

    together(2, body)


def test_a_checkpoint_fits_a_new_model_if_a_weight_was_frozen_after_the_exchange_was_built():
    def body(comm):
        whole, resumed = (Rank(comm, tau=1, compress="sign") for _ in range(2))
        whole.model[0].requires_grad_(False)
        model, state = whole.train(2).saved()
        resumed.model.load_state_dict(model.state_dict())
        resumed.exchange.load_state_dict(state)
        resumed.step = 2
        assert torch.equal(vector(resumed.train(2).model), vector(whole.train(2).model))

    together(2, body)


@pytest.mark.parametrize("options", [{"compress": "sign"}, {"outer_lr": 0.7}])
def test_unfreezing_a_weight_is_an_error(options):
    def body(comm):
        model = net()
        model[0].requires_grad_(False)
        rank = Rank(comm, model, tau=1, **options).train(1)
        model.requires_grad_(True)
        with pytest.raises(RunError, match=r"0\.weight was unfrozen"):
            rank.train(1)

    together(2, body)


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("compress", ["none", "bf16"])
def test_diloco_is_torchs_nesterov_sgd_on_the_mean_change(size, compress):
    anchor = nn.Parameter(vector(net()))
    outer = torch.optim.SGD([anchor], lr=0.7, momentum=0.9, nesterov=True)
    for first in range(1, 13, 3):  # Douillard et al. 2023, algorithm 1
        workers = anchor.detach().repeat(size, 1)
        for step in range(first, first + 3):
            workers += torch.stack([progress(each, step, rank) for rank, each in enumerate(workers)])
        anchor.grad = anchor.detach() - workers.mean(0)
        outer.step()
    options = {"tau": 3, "outer_lr": 0.7, "outer_momentum": 0.9}
    options |= {} if compress == "none" else {"compress": compress, "delay": 0}
    for found in together(size, lambda comm: vector(Rank(comm, **options).train(12).model)):
        torch.testing.assert_close(found, anchor.detach(), rtol=0, atol=1e-12 if compress == "none" else 2e-3)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"exchange": {"name": "persyn", "tau": 2, "delay": 1}}, "exchange.delay: got 1, but only exchange.compress"),
        ({"exchange": {"name": "persyn", "tau": 2, "compress": "int8", "momentum": "mix"}}, "works only with keep"),
        ({"exchange": {"name": "gossip", "rho": 1, "compress": "sign", "slices": 2}}, "exchange.slices: got 2"),
        ({"exchange": {"name": "gossip", "rho": 1, "compress": "sign", "peers": "exponential"}}, "uniform or ring"),
        ({"exchange": {"name": "gossip", "rho": 1, "compress": "sign", "payload": "int8"}}, "exchange.payload"),
        ({"exchange": {"name": "persyn", "tau": 2, "compress": "sign"}, "sparsity": {"name": "snip"}}, "use int8"),
    ],
)
def test_keys_that_compression_would_ignore_or_break_are_refused(values, message):
    (problem,) = method_problems(validate_config(values), 2)
    assert message in problem
