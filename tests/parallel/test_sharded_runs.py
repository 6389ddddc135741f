"""``compute.shard``: a sharded run equals an unsharded one, resumes with other shards, and never gathers everything.

mpiexec -n 4 python test_sharded_runs.py FOLDER CASE...
"""

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import ClassVar
from unittest import mock

import pytest
import torch
from torch import nn

FILE = Path(__file__)
BASE = {
    "epochs": 2,
    "answer": "last",
    "model": {"name": "mlp", "widths": [37, 21]},
    # The ranks have different numbers of validation batches.
    "data": {"name": "digits", "train_size": 320, "batch_size": 8},
    "evaluation": {"samples": 17, "batch_size": 4},
    "optimizer": {"name": "sgd", "lr": 0.05, "clip_norm": 0.5},
    "record": {"noise_every": None},
}
AUTO = {"optimizer": {"name": "auto"}}
BUDGET = {"pruning": {"name": "budget", "parameters": 0.45, "multiple_of": 1, "until_step": 12, "distill": False}}
TEXTS = {
    "model": {"name": "test_sharded_runs:gpt2"},
    "data": {"name": "tasks:texts", "collate": "tasks:pad", "batch_size": 2},
    "accumulate": 2,
    "epochs": 3,  # without the copies of held-out texts, an epoch has two steps
}
LOCAL_SGD = {"name": "persyn", "tau": 3, "consensus_every": 2}


def gpt2():
    import transformers

    sizes = {"vocab_size": 11, "n_positions": 13, "n_embd": 16, "n_head": 4, "n_layer": 4, "use_cache": False}
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))


class Habits(nn.Module):
    """An in-place activation on a view, a weight that is used outside of its layer, frozen and unused layers."""

    def __init__(self):
        super().__init__()
        self.rows, self.frozen, self.unused = nn.Linear(8, 9), nn.Linear(9, 9).requires_grad_(False), nn.Linear(3, 3)
        self.gate, self.head = nn.Linear(9, 1), nn.Linear(72, 10)

    def forward(self, images):
        hidden = self.frozen(self.rows(images[:, 0]).relu_())
        hidden = hidden * self.gate(hidden).sigmoid()
        return nn.functional.linear(hidden.flatten(1), self.head.weight, self.head.bias)


class Positions(nn.Embedding):
    def forward(self, length):
        return self.weight[:length]


class Experts(nn.ModuleList):
    """The data choose one of two layers. With `uses_both`, they choose their order."""

    def __init__(self, uses_both=False):
        super().__init__([nn.Linear(8, 8), nn.Linear(8, 8)])
        self.uses_both = uses_both

    def forward(self, rows):
        first, second = list(self)[:: 1 if int(1000 * rows.sum()) % 2 else -1]
        return second(first(rows)) if self.uses_both else first(rows)


class Views(nn.Module):
    """Experts within a block, a view of a frozen weight, and a view in a tuple that is changed in place."""

    def __init__(self):
        super().__init__()
        self.experts, self.positions = Experts(), Positions(12, 8).requires_grad_(False)
        self.attention, self.head = nn.MultiheadAttention(8, 2, batch_first=True), nn.Linear(64, 10)

    def forward(self, images):
        rows = self.experts(images[:, 0]) + self.positions(8)
        return self.head(self.attention(rows, rows, rows, need_weights=False)[0].add_(rows).flatten(1))


def large_experts():
    return nn.Sequential(Experts(uses_both=True), nn.Flatten(), nn.AdaptiveAvgPool1d(10))


def narrow_convolution():
    return nn.Sequential(nn.Conv2d(1, 5, 3), nn.ReLU(), nn.Conv2d(5, 7, 1, 2), nn.Flatten(), nn.Linear(63, 10))


class Parts(nn.Module):
    """Only its task can call it."""

    def __init__(self):
        super().__init__()
        self.encoder, self.head = nn.Sequential(nn.Flatten(), nn.Linear(64, 9)), nn.Linear(9, 10)

    def forward(self, images, factor):
        return self.head(self.encoder(images) * factor)


class PartsTask:
    def __init__(self, penalty=False):
        self.penalty = penalty

    def predict(self, model, batch):
        return model.head(model.encoder(batch[0])) + model(batch[0], 2) + model.head.bias

    def loss(self, model, batch):
        loss = nn.functional.cross_entropy(self.predict(model, batch), batch[1])
        return loss + model.encoder[1].weight.square().sum() if self.penalty else loss


class CallsWithGradients:
    def on_epoch_end(self, context):
        context.model(torch.ones(2, 1, 8, 8, device=next(context.model.parameters()).device))


class CountsPasses(nn.Module):
    """A token model that notes the length of every pass, also of its copies."""

    lengths: ClassVar[list[int]] = []

    def __init__(self, fixed_length=False):
        super().__init__()
        self.positions = nn.Parameter(torch.zeros(40 if fixed_length else 1, 8))
        self.embedding, self.hidden, self.head = nn.Embedding(11, 8), nn.Linear(8, 520), nn.Linear(520, 11)

    def forward(self, tokens):
        self.lengths.append(tokens.shape[1])
        return self.head(self.hidden(self.embedding(tokens) + self.positions).relu())


class Cases:
    """Each method is a case that all four ranks run."""

    def __init__(self, comm, folder):
        self.comm, self.folder = comm, folder

    def run(self, name, shard, comm=None, **sections):
        from auto_runs import Run

        compute = {"shard": shard, "deadline_s": 120, "share_devices": True, **sections.pop("compute", {})}
        return Run(self.folder / name, comm or self.comm, **BASE | sections, compute=compute)

    def assert_close(self, run, expected, tolerance=2e-5):
        if self.comm.rank == 0:
            torch.testing.assert_close(run.answer.state_dict(), expected.answer.state_dict(), rtol=0, atol=tolerance)
            for column in ("valid_loss", "flops", "parameters"):
                assert run.epochs[column] == pytest.approx(expected.epochs[column], abs=tolerance), column

    def equals_unsharded(self, shard, tolerance=2e-5, **sections):
        sharded = self.run("sharded", shard, **sections).train()
        self.assert_close(sharded, self.run("whole", 1, **sections).train(), tolerance)
        return sharded

    def resumes_exactly(self, **sections):
        whole = self.run("once", 2, **sections).train()
        self.run("twice", 2, **sections).train(stop_after=1)
        self.run("twice", 2, **sections).train().assert_same_bits(whole)
        return whole

    def auto_and_budget(self):
        run = self.equals_unsharded(4, 2e-3, **AUTO, **BUDGET)
        assert run.parts.training.version > 1
        assert any(width % 4 for width in run.parts.training.structure.widths.values())
        for parameter, state in run.parts.optimizer.state.items():
            for tensor in (parameter, state["lead"], state["exp_avg_sq"]):
                rows = -(-len(parameter) // 4)
                assert tensor.to_local().untyped_storage().nbytes() <= 4 * rows * parameter.shape[1:].numel()

    def other_shards(self):
        sections = {**BUDGET, "ema": {}, "epochs": 4}
        for shard, stop in ((1, 1), (4, 9), (2, 21), (1, None)):
            run = self.run("resumed", shard, **sections).train(stop)
        self.assert_close(run, self.run("whole", 1, **sections).train())

    def auto_with_other_shards(self):
        """Both axes are rotated, and the two hidden stacks share the memory of their bases, as large ones do."""
        from structlearn.schedule_free import auto_optimizer, matrix_steps

        sections = {**AUTO, "model": {"name": "mlp", "widths": [18, 18, 18]}}
        with (
            mock.patch.object(matrix_steps, "MIN_ROTATED_ROWS", 1),
            mock.patch.object(matrix_steps, "MAX_BLOCK", 6),
            mock.patch.object(auto_optimizer, "MAX_BATCH_WEIGHTS", 18 * 18),
        ):
            self.run("resumed", 4, **sections).train(stop_after=1)
            self.assert_close(
                self.run("resumed", 2, **sections).train(), self.run("whole", 1, **sections).train(), 2e-3
            )

    def analyzed_once(self):
        from test_sharded_runs import CountsPasses  # the runs' class, not that of __main__

        path, lengths = self.folder.with_suffix(".bin"), CountsPasses.lengths
        if self.comm.rank == 0:
            path.write_bytes(bytes(byte for token in range(6600) for byte in (token % 11, 0)))
        self.comm.barrier("write the tokens")
        model = {"name": "test_sharded_runs:CountsPasses"}
        sections = {
            "data": {"name": "tokens", "root": str(path), "length": 40, "batch_size": 4},
            "pruning": {"name": "budget", "flops": 0.5, "until_step": 2, "distill": False},
        }
        run = self.run("run", 2, model=model, **sections)
        assert set(lengths) == {19, 40}
        # The FLOPs of the whole, the half and the smallest model, for the example and for one sample, and a check.
        assert lengths.count(40) == 3 * 2 + 1
        run.train(stop_after=1)
        lengths.clear()
        run = self.run("run", 2, model=model, **sections)
        assert lengths == []
        self.assert_close(run.train(), self.run("whole", 1, model=model, **sections).train())
        fixed = self.run("fixed", 2, model=model | {"fixed_length": True}, **sections)
        assert fixed.parts.training.structure.widths["hidden"] == 520

    def habits(self):
        self.equals_unsharded(2, model={"name": "test_sharded_runs:Habits"}, swa={})

    def unused_layers(self):
        """Weight decay spares the unused layer. The run resumes although the optimizer has no state for it."""
        optimizer = {"name": "sgd", "lr": 0.05, "momentum": 0.9, "weight_decay": 0.1}
        sections = {"model": {"name": "test_sharded_runs:Habits"}, "optimizer": optimizer}
        run, whole = self.resumes_exactly(**sections), self.run("whole", 1, **sections)
        initial = whole.parts.model.unused.weight.detach().clone()
        self.assert_close(run, whole.train())
        assert torch.equal(whole.parts.model.unused.weight, initial)

    def views_and_experts(self):
        self.equals_unsharded(2, model={"name": "test_sharded_runs:Views"})

    def different_blocks(self):
        from structlearn.hpc.runtime.errors import RunError

        with pytest.raises(RunError, match="have called different layers"):
            self.run("run", 4, model={"name": "test_sharded_runs:large_experts"}).train()

    def channels_last(self):
        self.equals_unsharded(
            2, model={"name": "test_sharded_runs:narrow_convolution"}, compute={"channels_last": True}
        )

    def custom_task(self):
        """One rank has no validation samples."""
        from structlearn.hpc.runtime.errors import ConfigError

        model, task = {"name": "test_sharded_runs:Parts"}, {"name": "test_sharded_runs:PartsTask"}
        sections = {"model": model, "task": task, "ema": {}, "metrics": ["f1"], "evaluation": {"samples": 3}}
        run, whole = self.run("sharded", 2, **sections).train(), self.run("whole", 1, **sections).train()
        for column, values in whole.epochs.items():
            if column != "network_bytes":  # shards also send their weights
                assert run.epochs[column] == pytest.approx(values, abs=2e-5, nan_ok=True), column
        assert run.parts.training.shards.blocks == [run.parts.model.encoder[1]]
        with pytest.raises(ConfigError, match="computes with sharded weights"):
            self.run("penalty", 2, model=model, task=task | {"penalty": True})

    def callback(self):
        callbacks = [{"name": "test_sharded_runs:CallsWithGradients"}]
        self.equals_unsharded(2, model={"name": "test_sharded_runs:Habits"}, callbacks=callbacks, ema={})

    def lost_teacher(self):
        from safetensors.torch import save_model

        first, path = self.run("first", 1), str(self.folder / "weights.safetensors")
        if self.comm.rank == 0:
            save_model(first.parts.model, path)
        self.comm.barrier("save the weights")
        sections = {"model": BASE["model"] | {"weights": path}, "pruning": BUDGET["pruning"] | {"distill": None}}
        self.run("run", 1, **sections).train(stop_after=1)
        assert "pruning.distill" in repr(self.run("run", 2, **sections).train().engine.state.record.state_dict())

    def frozen_weights(self):
        model = {"name": "mlp", "widths": [1024], "freeze": ["features"]}
        run = self.resumes_exactly(model=model, answer="best", checkpoint={"every_epochs": 1})
        for name in ("frozen.h5", "frozen-0001.h5"):
            first, second = run.run_dir.glob(f"checkpoints/step-*/{name}")
            assert first.samefile(second)

    def optimizers(self):
        regularizers = [{"name": name} for name in ("dropout", "label_smoothing", "input_noise", "label_noise")]
        for name in ("adam", "adagrad", "rmsprop", "schedule_free"):
            sections = {"optimizer": {"name": name, "lr": 1e-3}, "epochs": 1, "regularizers": regularizers}
            Cases(self.comm, self.folder / name).equals_unsharded(4, 2e-4, **sections)

    def batch_norm_scales(self):
        model = {"name": "mlp", "widths": [37, 21], "batch_norm": True}
        run = self.equals_unsharded(4, 2e-4, model=model, optimizer={"name": "adam", "eps": 1e-3}, **BUDGET)
        assert run.parts.training.pruner.state_dict()["learns_scales"]

    def removed_blocks(self):
        pruning = BUDGET["pruning"] | {"parameters": 0.55, "units": ["channels", "heads", "blocks"]}
        sections = {"model": {"name": "budget_runs:Deep"}, "pruning": pruning}
        self.run("sharded", 4, **sections).train(stop_after=11)
        run = self.run("sharded", 4, **sections).train()
        assert any(not parameter.numel() for parameter in run.parts.model.parameters())
        self.assert_close(run, self.run("whole", 1, **sections).train(), 2e-4)

    def pretrained_transformer(self):
        from safetensors.torch import save_model

        first, path = self.run("first", 1, **TEXTS).train(), str(self.folder / "weights.safetensors")
        if self.comm.rank == 0:
            save_model(first.parts.model, path)
        self.comm.barrier("save the weights")
        model = TEXTS["model"] | {"weights": path}
        run = self.equals_unsharded(2, 2e-4, **TEXTS | {"model": model}, pruning=BUDGET["pruning"] | {"until_step": 4})
        assert run.parts.training.pruner.merges

    def never_whole(self):
        run, gathered = self.run("run", 4, **TEXTS, **AUTO, pruning=BUDGET["pruning"] | {"until_step": 4}), []
        model = run.parts.model
        assert run.parts.training.shards.blocks[1:5] == list(model.transformer.h)

        def note(*_):
            gathered.append(sum(type(block.ln_1.weight) is nn.Parameter for block in model.transformer.h))

        for block in model.transformer.h:
            block.mlp.register_forward_hook(note)
        run.train()
        assert max(gathered) == 1

    def bfloat16(self):
        model = {"name": "mlp", "widths": [37, 21], "batch_norm": True}
        self.equals_unsharded(4, 2e-2, model=model, compute={"precision": "bfloat16"})

    def local_sgd(self):
        """Two groups of two ranks are two ranks with twice the batch."""
        sections = {**BUDGET, "exchange": LOCAL_SGD | {"outer_momentum": 0.5}, "ema": {}}
        run = self.resumes_exactly(**sections)
        if self.comm.rank < 2:
            data = BASE["data"] | {"batch_size": 16}
            self.assert_close(run, self.run("whole", 1, self.comm.subgroup([0, 1]), **sections, data=data).train())

    def local_sgd_with_other_shards(self):
        from structlearn.hpc.methods.torch_state import gather_to_host

        sections = {**AUTO, **BUDGET, "exchange": LOCAL_SGD, "epochs": 4}
        expected = None
        for shard, stop in ((1, 1), (2, 9), (4, 21), (1, None)):
            run = self.run("run", shard, **sections)
            if expected:
                torch.testing.assert_close(gather_to_host(run.parts.model, keeps=True), expected)
            with run.train(stop).parts.exchange.consensus():
                expected = gather_to_host(run.parts.model, keeps=True)

    def compressed_local_sgd(self):
        run = self.resumes_exactly(exchange=LOCAL_SGD | {"compress": "int8", "delay": 0}, **BUDGET)
        self.assert_close(run, self.run("exact", 2, exchange=LOCAL_SGD, **BUDGET).train(), 2e-3)

    def corrected_local_sgd(self):
        section = {"name": "persyn", "tau": 1, "compress": "int8", "correction": True}
        run = self.resumes_exactly(exchange=section, **BUDGET)
        values = run.parts.exchange.state_dict()["of_shard"]["correction"]["values"]
        assert values.any()

    def powersgd(self):
        run = self.resumes_exactly(exchange={"name": "sync", "compress": "powersgd"}, **AUTO, **BUDGET)
        exact = self.run("exact", 2, **AUTO, **BUDGET).train()
        assert 0 < run.parts.exchange.counters.bytes_sent < exact.parts.exchange.counters.bytes_sent
        assert run.epochs["train_loss"][1] < run.epochs["train_loss"][0]

    def divergence(self):
        from auto_runs import spoil

        run = self.run("run", 2, **AUTO, exchange=LOCAL_SGD, epochs=3)

        def spoil_one_shard(*_):
            if self.comm.rank == 3 and run.average.steps == 14:
                spoil(run.parts.model, "nan")

        run.parts.optimizer.register_step_post_hook(spoil_one_shard)
        run.train().assert_recovered(1, accuracy=0)
        assert "because 2 ranks average" in run.parts.optimizer.explain()  # each group counts once


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param("auto_and_budget other_shards auto_with_other_shards unused_layers", id="core"),
        pytest.param("habits frozen_weights optimizers batch_norm_scales removed_blocks bfloat16", id="models"),
        pytest.param("views_and_experts channels_last custom_task callback lost_teacher different_blocks", id="custom"),
        pytest.param("pretrained_transformer never_whole", id="transformer"),
        pytest.param("analyzed_once", id="analysis"),
        pytest.param("local_sgd local_sgd_with_other_shards compressed_local_sgd powersgd divergence", id="groups"),
        pytest.param("corrected_local_sgd", id="correction"),
    ],
)
def test_sharded_runs(cases, ranks, tmp_path):
    from devices import ON_CUDA

    if ON_CUDA and torch.cuda.device_count() < 4:
        pytest.skip("NCCL needs a GPU for each rank")
    done = ranks(4, "-m", "mpi4py", str(FILE), str(tmp_path), *cases.split(), path=FILE.parents[1] / "support")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"optimizer": {"name": "alrao"}}, "optimizer.name: alrao needs the whole model"),
        ({"pruning": {"name": "scalp"}}, "pruning.name: scalp needs the whole model"),
        ({"regularizers": [{"name": "shade"}]}, "shade needs the whole model"),
        ({"exchange": {"name": "gossip"}}, "exchange.name: gossip needs the whole model"),
        ({"exchange": {"name": "auto"}}, "cannot have exchange.name: auto"),
        ({"pruning": {"name": "budget", "latency": 0.5}}, "pruning.latency: it needs a whole model"),
        ({"compute": {"shard": 2, "precision": "float16"}}, "cannot have compute.precision: float16"),
        ({"compute": {"shard": 2, "device": "cuda", "backend": "gloo"}}, "needs NCCL on GPUs"),
        ({"compute": {"shard": 3}}, "got 3, which does not divide the number of ranks, 4"),
    ],
)
def test_what_cannot_be_sharded_is_refused_before_a_rank_starts(sections, message, tmp_path):
    from structlearn.hpc.config.checks.all_checks import check_config
    from structlearn.hpc.config.loading import validate_config
    from structlearn.hpc.runtime.errors import ConfigError

    with pytest.raises(ConfigError, match=message):
        check_config(validate_config(BASE | {"run_dir": str(tmp_path), "compute": {"shard": 2}} | sections), None, 4)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (nn.LSTM(2, 2), "recurrent"),
        (nn.Embedding(2, 2, sparse=True), "sparse"),
        (nn.Embedding(2, 2, max_norm=1), "max_norm"),
        (nn.ParameterList([torch.ones(())]), "scalar"),
    ],
)
def test_a_model_that_cannot_be_sharded_is_refused(model, message):
    from structlearn.sharding.model_shards import ModelShards

    with pytest.raises(ValueError, match=message):
        ModelShards(model, None)


@pytest.mark.parametrize(
    "change", [lambda weight: weight.data.clamp_(-9, 9), lambda weight: setattr(weight, "data", weight.data / 2)]
)
def test_a_forward_pass_that_changes_weights_is_refused(change):
    from structlearn.sharding.blocks import choose_sharded_blocks

    model = nn.Linear(2, 2)
    model.register_forward_hook(lambda *_: change(model.weight))
    with pytest.raises(ValueError, match="forward pass changes weight"):
        choose_sharded_blocks(model, (torch.ones(2),))


def test_gpus_without_nccl_are_refused_with_the_reason():
    from structlearn.hpc.comm.shard_groups import open_shard_groups
    from structlearn.hpc.runtime.errors import RunError

    comm = SimpleNamespace(is_stream_ordered=lambda _: False, transport="MPI (no NCCL: ranks share a GPU)")
    with pytest.raises(RunError, match=r"needs NCCL on GPUs.*ranks share a GPU"):
        open_shard_groups(comm, 2, torch.device("cuda"), 1, None)


if __name__ == "__main__":
    from structlearn.hpc.comm.connect import connect_ranks

    communicator = connect_ranks(120.0)
    for case in sys.argv[2:]:
        getattr(Cases(communicator, Path(sys.argv[1], case)), case)()
        communicator.barrier(f"end {case}")
