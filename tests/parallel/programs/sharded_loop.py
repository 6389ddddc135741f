"""A user's loops under `fully_shard`. Arguments: a folder, the number of ranks, and the cases to run."""

import copy
import os
import pickle
import sys
from datetime import timedelta
from functools import cache
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import distributed, nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_state_dict,
    set_model_state_dict,
    set_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.testing import assert_close

import structlearn
from structlearn import methods, prepare
from structlearn.torch_utils.shards import full_tensor, shard_like

DEVICE = os.environ.get("PYTEST_DEVICE", "cpu")
INPUTS = torch.linspace(-2, 2, 24).reshape(4, 6)
EXACT = {"rtol": 0, "atol": 0, "check_device": False}
ROUNDING = {"rtol": 1e-3, "atol": 1e-4, "check_device": False}


class Net(nn.Module):
    """Its shards are uneven, and those of the head are empty except on rank 0."""

    def __init__(self, seed=0, norm=nn.BatchNorm1d):
        super().__init__()
        torch.manual_seed(seed)
        self.first, self.norm = nn.Linear(6, 17), norm(17)
        self.block, self.head = nn.Linear(17, 17), nn.Linear(17, 1)

    def forward(self, inputs):
        return self.head(self.block(self.norm(self.first(inputs).tanh())).tanh())

    def predict(self, inputs):
        return self.forward(inputs)


@cache
def mesh():
    if distributed.get_world_size() == 4:
        return init_device_mesh(DEVICE, (2, 2), mesh_dim_names=("replicate", "shard"))
    return init_device_mesh(DEVICE, (2,))


def shard(model, **options):
    fully_shard(model.block, mesh=mesh(), **options)
    return fully_shard(model, mesh=mesh(), **options)


def ddp(model):
    return DistributedDataParallel(model.to(DEVICE))


def train(model, optimizer, steps, *, size=64, scale=1, loss=nn.functional.mse_loss, between=lambda: None):
    for step in steps:
        inputs = torch.randn(size, 6, generator=torch.Generator().manual_seed(4 * step + distributed.get_rank()))
        inputs = inputs.to(DEVICE)
        value = loss(model.train()(inputs).float(), inputs[:, :1] * inputs[:, 1:2])
        between()
        (scale * value).backward()
        optimizer.step()
        optimizer.zero_grad()


def whole(state):
    return {name: full_tensor(value).clone() for name, value in state.items()}


@torch.no_grad()
def evaluate(model):
    return model.eval()(INPUTS.to(next(model.parameters()).device)).cpu()


def trained(wrap=shard, steps=3, **options):
    model = Net()
    wrapped = wrap(model)
    optimizer = structlearn.optimizer(model, methods.clip(norm=0.5))
    train(wrapped, optimizer, range(steps), **options)
    return model, optimizer


def auto_equals_ddp():
    (expected, _), (model, _) = trained(ddp, 9), trained(shard, 9)
    saved = whole(model.state_dict())
    assert_close(saved, expected.state_dict(), **ROUNDING)
    assert_close(evaluate(model), evaluate(expected), **ROUNDING)
    in_evaluation = model.state_dict()
    model.train()
    assert_close(whole(in_evaluation), saved, **EXACT)
    assert not full_tensor(model.head.weight).equal(saved["head.weight"])


def matrix_steps_do_not_depend_on_the_shards():
    """Both axes have blocks of up to 4. Shards end inside blocks and at their borders, or are empty."""
    shapes = [(19, 11), (19, 11), (16, 8), (12, 2, 3), (1, 8), (3, 1)]

    def steps(*axes):
        """Take four steps with the matrices split along each of these axes in turn, through the saved state."""
        torch.manual_seed(0)
        values, saved = [torch.randn(shape, dtype=torch.float64).to(DEVICE) for shape in shapes], None
        for axis in axes:
            if axis is not None:
                placements = [Replicate(), Shard(axis)][-mesh().ndim :]
                values = [distribute_tensor(value, mesh(), placements, src_data_rank=None) for value in values]
            weights = list(map(nn.Parameter, values))
            optimizer = methods.auto(weight_decay=0.1).optimizer(weights)
            optimizer.scale, optimizer.rows, optimizer.matrices = 0.1, 1000, set(weights)
            if saved:
                state, shared = saved
                for index, entries in state["state"].items():
                    for key in ("lead", "exp_avg_sq"):
                        entries[key] = shard_like(full_tensor(entries[key]), weights[index])
                optimizer.load_state_dict(state)
                optimizer.load_shared_state(shared)
            for _ in range(4):
                for weight in weights:
                    weight.grad = shard_like(torch.randn(weight.shape, dtype=torch.float64).to(DEVICE), weight)
                optimizer.step()
            values = [full_tensor(weight).detach() for weight in weights]
            saved = optimizer.state_dict(), optimizer.shared_state()
        return values

    with mock.patch("structlearn.schedule_free.matrix_steps.MAX_BLOCK", 4):
        assert_close(steps(0, None, 0, 1), steps(None, None, None, None), rtol=0, atol=1e-8)


def check_export(*chosen, norm=nn.BatchNorm1d):
    expected = prepare(Net(norm=norm), *chosen, task="regression", batches=[(INPUTS, INPUTS[:, :1])])
    train(ddp(expected.model), expected.optimizer(), range(3), loss=expected.loss)
    for is_sharded_first in (False, True):
        given = shard(Net(norm=norm)) if is_sharded_first else Net(norm=norm)
        run = prepare(given, *chosen, task="regression", batches=[(INPUTS, INPUTS[:, :1])])
        model = run.model if is_sharded_first else shard(run.model)
        register_fsdp_forward_method(model, "predict")
        evaluate(model)  # the root stays gathered
        optimizer = run.optimizer()
        for step in range(3):
            train(model, optimizer, [step], loss=run.loss)
            evaluate(model)
            run.end_epoch(0)
            exported = run.export_model()
        assert type(exported) is Net
        assert not any(word in pickle.dumps(exported) for word in (b"fsdp", b"distributed", b"structlearn."))
        assert_close(exported.state_dict(), expected.export_model().state_dict(), **ROUNDING)
        assert_close(exported.predict(INPUTS), expected.export_model().cpu()(INPUTS), **ROUNDING)


def export_is_plain():
    check_export(methods.auto())


def other_methods_equal_ddp():
    noises = methods.input_noise(), methods.label_noise()
    check_export(methods.ema(), methods.clip(norm=0.1), *noises, norm=nn.LayerNorm)
    check_export(methods.swa(steps=3, start=0.3), methods.dropout(rate=0.2))


def by_rank(old, new):
    states = [old.active_optimizer.state_dict(), old.model.state_dict()]
    old.model.eval()  # it must not change them
    torch.save(states, f"{distributed.get_rank()}.pt")
    of_optimizer, of_model = torch.load(f"{distributed.get_rank()}.pt")
    new.model.load_state_dict(of_model)
    new.active_optimizer.load_state_dict(of_optimizer)


def by_run(old, new):
    evaluate(old.model)
    new.load_state_dict(copy.deepcopy(old.state_dict()))


def checkpoint(run, options=None):
    of_model, of_optimizer = get_state_dict(run.model, run.active_optimizer, options=options)
    return {"model_state_dict": of_model, "optim_state_dict": of_optimizer}


def by_checkpoint(old, new):
    evaluate(old.model)
    dcp.save(checkpoint(old), checkpoint_id="checkpoint")
    state = checkpoint(new)
    dcp.load(state, checkpoint_id="checkpoint")
    set_state_dict(new.model, new.active_optimizer, **state)


def by_objects(old, new):
    dcp.save({"model": old.model, "optimizer": old.active_optimizer}, checkpoint_id="objects")
    dcp.load({"model": new.model, "optimizer": new.active_optimizer}, checkpoint_id="objects")


def by_whole_tensors(old, new):
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    state = copy.deepcopy(checkpoint(old, options))
    set_state_dict(new.model.eval(), new.active_optimizer, **state, options=options)


def check_resume(method, transfers, stop=3, *, has_unused_layer=False):
    def start(seed, steps):
        model = Net(seed, nn.LayerNorm)
        if has_unused_layer:
            model.unused = nn.Linear(3, 3)
        shard(model)
        model.first.requires_grad_(requires_grad=False)
        run = prepare(model, method)
        train(model, run.optimizer(), range(steps))
        return run

    expected = start(0, stop + 6).export_model().state_dict()
    for transfer in transfers:
        new = start(1, 0)
        transfer(start(0, stop), new)
        train(new.model, new.active_optimizer, range(stop, stop + 6))
        assert_close(new.export_model().state_dict(), expected, **EXACT)


def resuming_is_exact():
    check_resume(methods.auto(), [by_rank, by_checkpoint])


def all_ways_resume():
    check_resume(methods.auto(), [by_run, by_whole_tensors], stop=7)
    check_resume(methods.auto(), [by_checkpoint], stop=0)
    check_resume(methods.ema(), [by_rank, by_run, by_checkpoint, by_whole_tensors])


def large_and_unused_layers_resume():
    """On a GPU, the last good state of a large layer is on the host."""
    with mock.patch("structlearn.schedule_free.last_good_state.MIN_OFFLOADED", 100):
        check_resume(methods.auto(), [by_objects, by_rank, by_checkpoint, by_whole_tensors], has_unused_layer=True)


def earlier_weights_are_loaded():
    model, optimizer = trained()
    dcp.save(model.state_dict(), checkpoint_id="best")
    best = full_tensor(model.state_dict()["head.weight"])
    states = [
        (options, copy.deepcopy(get_model_state_dict(model, options=options)))
        for options in (StateDictOptions(), StateDictOptions(full_state_dict=True))
    ]
    for mode in (True, False):
        for options, state in states:
            train(model, optimizer, range(2))
            set_model_state_dict(model.train(mode), dict(state), options=options)
            assert_close(full_tensor(model.state_dict()["head.weight"]), best)
        train(model, optimizer, range(2))
        dcp.load(model.train(mode).state_dict(), checkpoint_id="best")
        assert_close(full_tensor(model.train().state_dict()["head.weight"]), best)


def evaluation_changes_nothing():
    (expected, _), (model, optimizer) = trained(), trained(steps=0)
    train(model, optimizer, range(3), between=model.eval)
    assert_close(whole(dict(model.train().named_parameters())), whole(dict(expected.named_parameters())), **EXACT)
    outputs = evaluate(expected)
    structlearn.optimizer(expected)  # it takes over
    assert_close(evaluate(expected.train()), outputs)


def divergence_is_undone():
    run = prepare(shard(Net()), methods.auto())
    optimizer = run.optimizer()
    train(run.model, optimizer, range(2), scale=torch.nan if distributed.get_rank() else 1)
    assert_close(evaluate(run.model), evaluate(run.export_model()))
    train(run.model, optimizer, range(10))
    assert run.rate_control.recoveries == 1
    assert evaluate(run.model).isfinite().all()


def batches_may_differ():
    model, _ = trained(size=1024 if distributed.get_rank() else 64)
    assert evaluate(model).isfinite().all()


def options_of_fsdp_work():
    for options in (
        lambda _: {"mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32)},
        lambda model: {"ignored_params": set(model.head.parameters()), "reshard_after_forward": False},
    ):
        with torch.device("meta"):
            run = prepare(Net(norm=nn.LayerNorm), methods.auto(), methods.clip(norm=1))
        model = shard(run.model, **options(run.model))
        with pytest.raises(ValueError, match="to_empty"):
            run.optimizer()
        model.to_empty(device=DEVICE)
        set_model_state_dict(model, Net(norm=nn.LayerNorm).state_dict(), options=StateDictOptions(full_state_dict=True))
        train(model, run.optimizer(), range(5))
        assert_close(evaluate(model).float(), evaluate(run.export_model()), atol=0.02, rtol=0)
        assert_close(whole(model.state_dict()), run.export_model().state_dict(), **EXACT)


def offloading_changes_nothing():
    states = []
    for options in ({}, {"offload_policy": CPUOffloadPolicy(pin_memory=False)}):
        run = prepare(shard(Net(), **options), methods.auto(), methods.clip(norm=0.5))
        train(run.model, run.optimizer(), range(9))
        states.append(run.export_model().state_dict())
    assert_close(*states, **ROUNDING)


def misuse_is_refused():
    model = shard(Net())
    evaluate(model)
    for part in (model, model.head):
        with pytest.raises(ValueError, match="needs the whole model"):
            structlearn.save_pruned(part, "pruned")
    with pytest.raises(ValueError, match="give all of that"):
        structlearn.optimizer(model.head)
    for method, message in [
        (methods.budget(flops=0.5), "compute.shard"),
        (methods.local_sgd(), "compute.shard"),
        (methods.gossip(), "whole model on each rank"),
        (methods.alrao(), "whole model on each rank"),
    ]:
        for entry in (structlearn.optimizer, prepare):
            with pytest.raises(ValueError, match=message):
                entry(model, method, steps=100)
    model = Net()
    optimizer = structlearn.optimizer(model)
    with pytest.raises(RuntimeError, match="create it after fully_shard"):
        train(shard(model), optimizer, [0])


def later_sharding_and_runs_are_refused():
    for method in (methods.budget(flops=0.5), methods.local_sgd()):
        run = prepare(Net(), method, example=INPUTS, steps=100)
        shard(run.model)
        with pytest.raises(ValueError, match=r"compute\.shard"):
            run.optimizer()
    with pytest.raises(Exception, match=r"compute\.shard"):
        structlearn.train(model=shard(Net()), data=(INPUTS, INPUTS[:, :1]), run_dir="run")


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    size, rank = int(sys.argv[2]), 0
    if DEVICE == "cpu":  # CUDA does not survive a fork
        structlearn.optimizer(Net())  # the ranks share these imports
    while rank + 1 < size and os.fork() == 0:
        rank += 1
    store = Path("store").absolute().as_uri()
    backend = "gloo"
    if DEVICE == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())
        if torch.cuda.device_count() >= size:  # NCCL needs a device for each rank
            backend = "nccl"
    distributed.init_process_group(backend, store, timedelta(seconds=90), size, rank)
    for case in sys.argv[3:]:
        globals()[case]()
    distributed.barrier()
    os._exit(rank + 1 < size and os.wait()[1] != 0)
