"""Runs with `compute.compile`: which graphs they have, and that they train as uncompiled runs do."""

import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.engine import Engine
from structlearn.hpc.recovery.resume import restore_checkpoint
from structlearn.hpc.reporting.progress_display import SilentDisplay
from structlearn.hpc.run import build_components
from tests.support.with_sgd import resolve_with_sgd

pytestmark = pytest.mark.filterwarnings("default")  # torch's compiler warns of its own doings

TEXT = {"name": "text", "root": "text.txt", "length": 4, "batch_size": 3}
LLAMA = {"data": TEXT, "model": {"name": "llama", "embedding": 8, "layers": 1, "heads": 2}}
MLP = {"data": {"name": "digits", "train_size": 64, "batch_size": 16}, "model": {"name": "mlp", "widths": [8]}}
TEXTS = {"name": "tasks:tagged_texts", "collate": "tasks:pad", "batch_size": 12}
TOGETHER = {
    "llama": LLAMA | {"accumulate": 2},
    "bfloat16": MLP | {"compute": {"precision": "bfloat16"}},
    "changed targets": MLP | {"regularizers": [{"name": "label_noise"}, {"name": "label_smoothing"}]},
    "padding": {"data": TEXTS, "model": {"name": "compiled_models:Tagger"}, "accumulate": 2},
    "own loss": {"data": TEXTS, "model": {"name": "compiled_models:OwnLoss"}},
    "regression": MLP | {"data": {"name": "tabular", "root": "table.csv", "target": "y", "task": "regression"}},
}
APART = {
    "custom loss": MLP | {"loss": {"name": "torch.nn:CrossEntropyLoss", "label_smoothing": 0.1}},
    "custom task": {"data": MLP["data"], "model": {"name": "tasks:Vae"}, "task": {"name": "tasks:Elbo"}},
    "hooks": MLP | {"regularizers": [{"name": "input_noise"}]},
    "carried state": {"data": TEXT | {"carry": True}, "model": {"name": "lstm", "embedding": 4, "hidden": 4}},
    "alrao": MLP | {"optimizer": {"name": "alrao"}},
}


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(11, 11)

    def forward(self, input_ids, attention_mask):
        return self.table(input_ids) * attention_mask[..., None]


class OwnLoss(Tagger):
    def forward(self, input_ids, attention_mask, labels):
        logits = super().forward(input_ids, attention_mask)
        return {"logits": logits, "loss": functional.cross_entropy(logits.mT, labels)}


@pytest.fixture(autouse=True)
def graphs(tmp_path, monkeypatch):
    """Each call of a compiled graph: the graph, whether it has gradients, and the dimensions of its results."""
    calls = []

    def backend(graph, _):
        def call(*arguments):
            results = graph(*arguments)
            dimensions = [each.dim() for each in results if getattr(each, "requires_grad", False)]
            calls.append(SimpleNamespace(graph=graph, trains=torch.is_grad_enabled(), dimensions=dimensions))
            return results

        return call

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "support")
    monkeypatch.setitem(sys.modules, "compiled_models", sys.modules[__name__])
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog " * 20)
    Path("table.csv").write_text("x,y\n" + "".join(f"{row},{row**1.5}\n" for row in range(200)))
    threads = torch.get_num_threads()
    yield calls
    torch.set_num_threads(threads)
    torch.compiler.reset()


def start(folder, sections, *, compiles=True):
    compute = {**sections.get("compute", {}), "compile": compiles}
    length = {"steps": 4, "evaluation": {"every_steps": 2}}
    config = resolve_with_sgd({"run_dir": folder, **length, **sections, "compute": compute})
    freeze_config(config)
    engine = Engine(build_components(config, SingleProcess(), SimpleNamespace(requested=False), print))
    if (loaded := engine.components.checkpoints.load()) is not None:
        restore_checkpoint(engine, loaded)
    return engine


def finish(engine):
    assert engine.run(SilentDisplay()) == "done"
    columns = engine.state.record["epochs"].columns
    return engine.components.model.state_dict(), list(columns["train_loss"]), list(columns["valid_loss"])


@pytest.mark.parametrize("case", TOGETHER)
def test_a_built_in_loss_is_in_the_graph_of_the_model_which_returns_no_logits(case, graphs):
    sections = TOGETHER[case]
    torch.testing.assert_close(finish(start("compiled", sections)), finish(start("plain", sections, compiles=False)))
    steps = [each for each in graphs if each.trains]
    assert [each.dimensions for each in steps] == [[0]] * 4 * sections.get("accumulate", 1)
    assert len({each.graph for each in steps}) <= (2 if sections["data"] is TEXTS else 1)  # these differ in length


@pytest.mark.parametrize("case", APART)
def test_otherwise_the_model_is_compiled_alone(case, graphs):
    sections = APART[case]
    torch.testing.assert_close(finish(start("compiled", sections)), finish(start("plain", sections, compiles=False)))
    steps = [each for each in graphs if each.trains]
    assert len(steps) >= 4
    assert not any(node.target is functional.cross_entropy for each in steps for node in each.graph.graph.nodes)


def test_a_hook_that_the_model_gets_during_the_run_is_called():
    engine, seen = start("run", MLP), []

    def add_hook(step):
        if step == 1:
            engine.components.model.register_forward_hook(lambda model, *_: seen.append(model.training))

    engine.components.callbacks.after_step = add_hook
    finish(engine)
    assert sum(seen) == 3


def test_a_resumed_run_has_the_same_bits_and_evaluates_with_one_graph(graphs):
    sections = MLP | {"evaluation": {"every_steps": 2, "batch_size": 50}}
    whole = finish(start("whole", sections))
    engine = start("parts", sections)
    engine.components.callbacks.after_step = lambda step: setattr(engine.components.stop, "requested", step >= 3)
    assert engine.run(SilentDisplay()) == "stopped"
    graphs.clear()
    torch.testing.assert_close(finish(start("parts", sections)), whole, rtol=0, atol=0)
    assert len({each.graph for each in graphs if not each.trains}) == 1


def test_the_gradient_noise_is_that_of_an_uncompiled_run():
    sections = MLP | {"record": {"noise_every": 2}}
    engines = start("compiled", sections), start("plain", sections, compiles=False)
    for engine in engines:
        finish(engine)
    compiled, plain = (dict(engine.state.record["noise"].columns) for engine in engines)
    assert list(compiled["step"]) == [2, 4]
    torch.testing.assert_close(compiled, plain)


@pytest.mark.parametrize(("compiles", "rows"), [(True, 0), (False, 2)])
def test_a_compiled_language_model_takes_no_unasked_pass_that_stores_its_logits(compiles, rows, monkeypatch):
    monkeypatch.setattr("structlearn.hpc.callbacks.gradient_statistics.SINGLE_RANK_INTERVAL", 2)
    engine = start("run", LLAMA, compiles=compiles)
    finish(engine)
    assert len(engine.state.record["noise"].columns["step"]) == rows


class Unusual(nn.Module):
    """Its second layer multiplies other rows than the batch has."""

    def __init__(self, way):
        super().__init__()
        self.first, self.second, self.way = nn.Linear(64, 10), nn.Linear(10, 10), way

    def forward(self, images):
        logits = self.first(images.flatten(1))
        if self.way == "unused":
            return {"logits": logits, "extra": self.second(logits[:1])}
        return logits + checkpoint(self.second, logits[:1], use_reentrant=self.way == "reentrant")


class Adversarial:
    def loss(self, model, batch):
        images, labels = batch
        if model.training:
            images = images.clone().requires_grad_()
            (slope,) = torch.autograd.grad(functional.cross_entropy(model(images), labels), images)
            images = images.detach() + slope.sign() / 10
        return functional.cross_entropy(model(images), labels)


AUTO = {"optimizer": {"name": "auto"}}
COUNTED = {
    "llama": TOGETHER["llama"],
    "stateful task": APART["custom task"],
    "carried state": APART["carried state"] | {"accumulate": 2},
    "probe": MLP | {"model": {"name": "mlp", "widths": []}, "accumulate": 2},
    "bfloat16": TOGETHER["bfloat16"],
    "stateful model": MLP
    | {"model": MLP["model"] | {"norm": "batch", "dropout": 0.2}, "accumulate": 2}
    | {"regularizers": [{"name": "shade"}, {"name": "reve"}, {"name": "dropconnect"}]},
    "adversarial": MLP | {"task": {"name": "compiled_models:Adversarial"}},
    **{
        way: MLP | {"model": {"name": "compiled_models:Unusual", "way": way}}
        for way in ("unused", "checkpoint", "reentrant")
    },
}


@pytest.mark.parametrize("case", COUNTED)
def test_auto_counts_the_rows_of_an_uncompiled_run_and_trains_as_that(case):
    compiled, plain = (start(str(flag), COUNTED[case] | AUTO, compiles=flag) for flag in (True, False))
    generator = torch.get_rng_state()
    found = finish(compiled)
    torch.set_rng_state(generator)
    torch.testing.assert_close(found, finish(plain))
    assert compiled.components.optimizer.rows == plain.components.optimizer.rows < 1024


@pytest.mark.parametrize("defaults", [{}, {"defaults_version": 13}], ids=["new", "begun"])
def test_counting_takes_no_uncompiled_step_or_second_graph(defaults, graphs):
    engine = start("run", LLAMA | AUTO | defaults)
    finish(engine)
    steps = [call.graph for call in graphs if call.trains]
    assert (len(steps), len(set(steps)), engine.components.optimizer.rows) == (4, 1, 12)
