"""Compare SyncBatchNorm on all ranks with torch's BatchNorm on one. The arguments are a folder and names of cases."""

import copy
import sys
from functools import partial
from itertools import product
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import structlearn
from structlearn import methods
from structlearn.hpc.comm.connect import connect_ranks
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.exchange.sync_batch_norm import SyncBatchNorms
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.run import _start_engine
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.hpc.runtime.errors import RankTimeoutError

PLAIN = {2: nn.BatchNorm1d, 3: nn.BatchNorm1d, 4: nn.BatchNorm2d, 5: nn.BatchNorm3d}
BASE = {
    "steps": 6,
    "model": {"name": "__main__:network"},
    "optimizer": {"name": "sgd", "lr": 0.02},
    "evaluation": {"every_steps": 3},
    "compute": {"device": "cpu"},
}


class WithActivation(nn.SyncBatchNorm):
    def forward(self, inputs):
        return super().forward(inputs).tanh()


class WithoutSuper(nn.SyncBatchNorm):
    def forward(self, inputs):
        return nn.SyncBatchNorm.forward(self, inputs).tanh()


def compare_layers(comm, norms, layer, plain, *, sizes, shape=(), dtype=torch.float64, tolerance=1e-9, offset=2.0):
    """Compare outputs, first and second derivatives, and running statistics, in two passes."""
    assert_close = partial(torch.testing.assert_close, rtol=tolerance, atol=tolerance)
    own = slice(sum(sizes[: comm.rank]), sum(sizes[: comm.rank + 1]))
    torch.manual_seed(0)
    for ours, theirs in zip(layer.parameters(), plain.parameters(), strict=True):
        theirs.data.copy_(ours.data.normal_())

    def derivatives(module, inputs, directions):
        outputs = module(inputs.requires_grad_())
        (first,) = torch.autograd.grad((outputs * directions).sum(), inputs, create_graph=True)
        penalty = first.square().sum() if dtype == torch.float64 else 0
        ((outputs * directions).sum() + penalty).backward()
        return outputs, first, inputs.grad

    for _ in range(2):
        inputs, directions = (torch.randn(2, sum(sizes), 3, *shape) + offset).to(dtype)
        expected = derivatives(plain, inputs.clone(), directions - offset)
        with norms.synchronizing(layer):
            found = derivatives(layer, inputs[own].clone(), directions[own] - offset)
        assert_close(found, [each[own] for each in expected])
    for ours, theirs in zip(layer.parameters(), plain.parameters(), strict=True):
        total = ours.grad.double()
        comm.all_reduce_(total, "add the gradients")
        assert_close(total, theirs.grad.double())
    assert_close(list(layer.buffers()), list(plain.buffers()))


def layers(_folder, comm):
    compare = partial(compare_layers, comm, SyncBatchNorms(comm))
    more = [2] * (comm.size - 2)
    options = [{}, {"affine": False}, {"momentum": None}, {"track_running_stats": False}]
    for axes, given, sizes in product(PLAIN, options, ([1, 1], [1, 4], [3, 0])):
        plain = PLAIN[axes](3, eps=0.01, **given).double()
        layer = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(plain))
        compare(layer, plain, sizes=sizes + more, shape=(2,) * (axes - 2))
        assert type(layer) is nn.SyncBatchNorm
    for kind in (WithActivation, WithoutSuper):
        compare(kind(3).double(), nn.Sequential(nn.BatchNorm1d(3), nn.Tanh()).double(), sizes=[2, 3, *more])
    compare = partial(compare, sizes=[4, 5, *more], shape=(2,))
    compare(nn.SyncBatchNorm(3), nn.BatchNorm1d(3), dtype=torch.float32, offset=1000.0, tolerance=2e-3)
    for dtype, of_layer in ((torch.bfloat16, torch.float32), (torch.float16, torch.float32), (torch.bfloat16,) * 2):
        layer, plain = nn.SyncBatchNorm(3, dtype=of_layer), nn.BatchNorm1d(3, dtype=of_layer)
        compare(layer, plain, dtype=dtype, tolerance=0.05)


def local_passes(_folder, comm):
    """Only rank 0 calls the layer: outside of the block, and frozen within it."""
    norms, layer, inputs = SyncBatchNorms(comm), nn.SyncBatchNorm(3), torch.randn(4, 3)
    with norms.synchronizing(layer):
        frozen = copy.deepcopy(layer).eval()
    plain = nn.BatchNorm1d(3)
    if comm.rank == 0:
        torch.testing.assert_close(frozen(inputs), plain.eval()(inputs))
        torch.testing.assert_close(layer(inputs), plain.train()(inputs))
        with norms.synchronizing(layer.eval()):
            torch.testing.assert_close(layer(inputs), plain.eval()(inputs))


def missing_rank(_folder, comm):
    """A rank that alone calls a layer within the block gives up at the deadline."""
    norms, layer = SyncBatchNorms(comm), nn.SyncBatchNorm(3)
    if comm.rank == 0:
        with comm.limit_deadline(0.2), norms.synchronizing(layer), pytest.raises(RankTimeoutError, match="SyncBatch"):
            layer(torch.randn(4, 3))
        assert type(layer) is nn.SyncBatchNorm
    comm.barrier("the deadline has passed")
    if comm.rank != 0:  # completes the message of rank 0
        with norms.synchronizing(layer):
            layer(torch.randn(4, 3))


def table():
    inputs = torch.randn(160, 5, generator=torch.Generator().manual_seed(0))
    return inputs, inputs[:, :3].argmax(1)


class Network(nn.Module):
    def __init__(self, recomputes, has_expert):
        super().__init__()
        self.first = nn.Sequential(nn.Linear(5, 8, bias=False), nn.BatchNorm1d(8, eps=0.1), nn.ReLU())
        self.second = nn.Sequential(nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8, eps=0.1), nn.ReLU())
        self.last = nn.Linear(8, 3)
        self.expert = nn.Linear(8, 3) if has_expert else None
        self.recomputes = recomputes

    def forward(self, inputs):
        hidden = self.first(inputs)
        hidden = checkpoint(self.second, hidden, use_reentrant=False) if self.recomputes else self.second(hidden)
        outputs = self.last(hidden)
        if self.expert is not None and (chosen := inputs[:, :1] > 0.5).any():  # often on one rank alone
            outputs = outputs + chosen * self.expert(hidden)
        return outputs


def network(converts=True, recomputes=False, has_expert=False):
    model = Network(recomputes, has_expert)
    return nn.SyncBatchNorm.convert_sync_batchnorm(model) if converts else model


def run(folder, comm, values, batch_size, stops=False):
    data = {"name": "__main__:table", "batch_size": batch_size}
    config = resolve_config(BASE | values | {"run_dir": str(folder), "data": data})
    stop = SimpleNamespace(requested=False)
    folder.mkdir(parents=True, exist_ok=True)
    engine, display = _start_engine(config, comm, stop, "none", as_json=False)
    stop.requested = stops
    assert engine.run(display) == ("stopped" if stops else "done")
    display.close()
    comm.barrier("end of a run")
    return engine


def warnings(folder):
    return [text for text in read_warnings_and_notes(folder)[0] if "SyncBatchNorm" in text]


def equals_one_rank(values, folder, comm, *, batch_size=2, tolerance=1e-4, only_ranks=None):
    model = BASE["model"] | values.get("model", {})
    found = run(folder / "ranks", comm, values | (only_ranks or {}) | {"model": model}, batch_size)
    state = {
        name: getattr(each, "full_tensor", each.clone)() for name, each in found.components.model.state_dict().items()
    }
    if comm.rank == 0:
        values = values | {"model": model | {"converts": False}}
        expected = run(folder / "one", SingleProcess(), values, batch_size * comm.size)
        assert_close = partial(torch.testing.assert_close, rtol=tolerance, atol=tolerance)
        state.pop("first", None)  # Alrao keeps the first loss of its own rank
        assert_close(state, {name: expected.components.model.state_dict()[name] for name in state})
        for column in ("train_loss", "valid_loss"):
            assert_close(*(engine.state.record["epochs"].columns[column] for engine in (found, expected)))
        assert_close(*(engine.state.record["smoothness"].columns["loss"] for engine in (found, expected)))
        assert not warnings(folder / "ranks")


def stays_in_step(values, folder, comm, *, batch_size=2):
    """Where one rank would choose otherwise, the ranks must still end with the same running statistics."""
    model = run(folder, comm, values, batch_size).components.model
    statistics = [layer.running_var.tolist() for layer in model.modules() if isinstance(layer, nn.SyncBatchNorm)]
    assert statistics
    assert all(theirs == statistics for theirs in comm.all_gather(statistics, "compare the statistics"))
    assert not warnings(folder)
    if values.get("pruning") == PRUNED["pruning"]:
        assert sum(map(len, statistics)) < 16


def accumulates(folder, comm):
    """The k-th batches of all ranks are normalized together, as in a loop over the same samples."""
    batches, forward = [], Network.forward

    def watched(model, inputs):
        if model.first[1].training and type(model.first[1]) is not nn.SyncBatchNorm:  # in a step
            batches.append(inputs.tolist())
        return forward(model, inputs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Network, "forward", watched)
        values = {"accumulate": 2, "optimizer": {"name": "sgd", "lr": 1e-12}}
        found = run(folder, comm, values, 2).components.model
    assert len(batches) == 2 * BASE["steps"]
    expected = network(converts=False)
    expected.load_state_dict(dict(found.named_parameters()), strict=False)
    for parts in zip(*comm.all_gather(batches, "hear the batches"), strict=True):
        expected(torch.tensor(parts).flatten(0, 1))
    torch.testing.assert_close(list(found.buffers()), list(expected.buffers()))


def resumes(folder, comm):
    values = {"steps": 20, "evaluation": {"every_steps": 10}, "optimizer": {"name": "auto"}}
    whole = run(folder / "whole", comm, values, 2)
    run(folder / "parts", comm, values, 2, stops=True)
    parts = run(folder / "parts", comm, values, 2)
    assert len({state_checksum(engine.components.model.state_dict()) for engine in (whole, parts)}) == 1


def warns(folder, comm):
    local = {
        "local_sgd": {"exchange": {"name": "local_sgd", "tau": 2}},
        "gossip": {"exchange": {"name": "gossip"}},
        "balance": {"accumulate": 2, "exchange": {"name": "sync", "balance": [3, 1]}},
    }
    for name, values in local.items():
        run(folder / name, comm, values, 4)
        assert len(warnings(folder / name)) == 1
    if comm.rank == 0:
        run(folder / "alone", SingleProcess(), {}, 4)
        assert not warnings(folder / "alone")


def earlier_defaults(folder, comm):
    """The correction applies to every set of defaults."""
    found, expected = (run(folder / str(number), comm, {"defaults_version": number}, 4) for number in (14, 15))
    assert len({state_checksum(engine.components.model.state_dict()) for engine in (found, expected)}) == 1
    assert not warnings(folder / "14")


def own_loop(_folder, comm):
    messages = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("logging.Logger.handle", lambda _, record: messages.append(record.getMessage()))
        training = structlearn.prepare(network(), methods.local_sgd(tau=2))
        optimizer = training.optimizer(torch.optim.SGD, lr=0.01)
        for step in range(3):
            training.model(torch.randn(4, 5) + comm.rank + step).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        training.finish()
    assert sum("SyncBatchNorm" in text for text in messages) == (comm.rank == 0)


def same(values=None, **options):
    return partial(equals_one_rank, values or {}, **options)


EXPERT = {"model": {"has_expert": True}}
SMALL_BUCKETS = {"name": "sync", "bucket_mb": 1e-5}
GLOO = {"device": "cpu", "backend": "gloo"}
PRUNED = {"steps": 30, "optimizer": {"name": "auto"}, "pruning": {"name": "budget", "parameters": 0.5}}
CASES = {
    "sgd": same(),
    "auto": same({"optimizer": {"name": "auto"}}),
    "single_samples": same({"optimizer": {"name": "auto"}}, batch_size=1),
    "alrao": same({"optimizer": {"name": "alrao", "lr_max": 0.1}}),
    "swa": same({"swa": {}}),
    "ema": same({"ema": {}}),
    "smoothness": same({"record": {"smoothness_every": 2}}),
    "closure": same({"optimizer": {"name": "torch.optim:LBFGS", "lr": 0.1, "max_iter": 2, "closure": True}}),
    "recomputed": same({"model": {"recomputes": True}}),
    "expert": same(EXPERT, only_ranks={"exchange": SMALL_BUCKETS}),
    "expert_gloo": same(EXPERT, only_ranks={"exchange": SMALL_BUCKETS, "compute": GLOO}),
    "expert_16_bits": same(
        EXPERT, only_ranks={"exchange": SMALL_BUCKETS | {"payload": "float16"}, "compute": GLOO}, tolerance=2e-3
    ),
    "bfloat16": same({"compute": {"device": "cpu", "precision": "bfloat16"}}, batch_size=4, tolerance=0.03),
    "compiled": same(only_ranks={"compute": {"device": "cpu", "compile": True}}),
    "sharded": same({"optimizer": {"name": "auto"}}, only_ranks={"compute": {"device": "cpu", "shard": 2}}),
    "pruned": partial(stays_in_step, PRUNED),
    "pruned_single_samples": partial(stays_in_step, PRUNED, batch_size=1),
    "pruned_sharded": partial(stays_in_step, PRUNED | {"compute": {"device": "cpu", "shard": 2}}),
    "shade": partial(stays_in_step, {"regularizers": [{"name": "shade"}]}),
    "powersgd": partial(stays_in_step, {"exchange": {"name": "sync", "compress": "powersgd", "rank": 1}}),
    **{
        case.__name__: case
        for case in (layers, local_passes, missing_rank, accumulates, resumes, warns, earlier_defaults, own_loop)
    },
}

if __name__ == "__main__":
    world = connect_ranks(120.0)
    for name in sys.argv[2:]:
        if world.rank == 0:
            print(name, file=sys.stderr, flush=True)
        try:
            CASES[name](Path(sys.argv[1]) / name, world)
        except Exception:  # noqa: BLE001 - the other ranks may be waiting
            sys.excepthook(*sys.exc_info())
            world.abort(1)
        world.barrier("end of a case")
