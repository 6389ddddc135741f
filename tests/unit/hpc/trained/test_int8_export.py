"""Quantized exports: the file against the numbers that are reported for it, and what it is calibrated on."""

import json
from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from torch import nn

import structlearn
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import int8_export
from structlearn.hpc.trained.export_formats import export_context
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.jobs.commands.export import export_command, int8_warnings
from tests.support.with_sgd import resolve_with_sgd

onnxruntime = pytest.importorskip("onnxruntime")

DIGITS = {"name": "digits", "train_size": 320}
RUNS = {
    "pruned": {
        "data": DIGITS,
        "metrics": ["f1"],
        "model": {"name": "mlp", "widths": [256]},
        "pruning": {"name": "budget", "flops": 0.5},
    },
    "prices": {"data": {"name": "tabular", "root": "prices.csv", "task": "regression"}},
    "masks": {
        "data": {"name": "tasks:masks", "task": "segmentation", "batch_size": 12},
        "model": {"name": "tasks:pixels"},
    },
    "stream": {"data": {"name": "trained_tasks:Points", "batch_size": 20}},
    "task": {"data": DIGITS, "model": {"name": "trained_tasks:Denoiser"}, "task": {"name": "trained_tasks:Denoising"}},
}


@pytest.fixture(scope="module", autouse=True)
def _in_a_folder(tmp_path_factory):
    threads, x = torch.get_num_threads(), np.random.default_rng(0).normal(size=(300, 3))
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[3] / "support")
        patch.chdir(tmp_path_factory.mktemp("int8"))
        patch.setattr(int8_export, "TIMING_SECONDS", 0.0)
        np.savetxt("prices.csv", np.c_[x, 3e6 + 1e5 * x.sum(1)], delimiter=",", header="a,b,c,y", comments="")
        yield
    torch.set_num_threads(threads)


def trained(name):
    if not Path(name).exists():
        usual = {"epochs": 3, "model": {"name": "mlp", "widths": [16]}, "run_dir": name}
        assert run_rank(resolve_with_sgd(usual | RUNS[name]), StopRequest(), progress="none") == 0
    return Path(name)


@pytest.mark.device_ci
def test_a_pruned_model_is_calibrated_on_training_samples_and_scores_as_printed(monkeypatch):
    fed, quantize = [], int8_export._quantize
    monkeypatch.setattr(int8_export, "_quantize", lambda *given: (fed.extend(given[2]), quantize(*given)))
    said = export_command(trained("pruned"), None, Path("out/small.onnx"), int8=True)
    rows = {" ".join(words[:-2]): words[-2:] for words in map(str.split, said.splitlines())}

    network = TrainedModel(trained("pruned"))
    parts = network.data(network.config.data).parts()
    (train, _), (x, y) = (
        map(torch.cat, zip(*network.batches(parts[name], network.config.data), strict=True))
        for name in ("train", "test")
    )
    np.testing.assert_array_equal(np.concatenate([feed["input"] for feed in fed]), train)
    logits = onnxruntime.InferenceSession("out/small.onnx").run(None, {"input": x.numpy()})[0]
    accuracies = structlearn.evaluate("pruned")["test_accuracy"], (logits.argmax(1) == y.numpy()).mean()
    assert rows["test accuracy"] == [f"{each:.2%}" for each in accuracies]
    assert accuracies[1] == pytest.approx(accuracies[0], abs=0.02)
    before, after = (int(each.replace(",", "")) for each in rows["bytes"])
    assert after == Path("out/small.onnx").stat().st_size < before / 2
    assert {"validation f1", "ms for one sample", "ms for 256"} <= rows.keys()

    file = onnx.load("out/small.onnx")
    width = json.loads({each.key: each.value for each in file.metadata_props}["structlearn"])["widths"]["features.1"]
    matrices = {(each.data_type, *sorted(each.dims)) for each in file.graph.initializer if len(each.dims) == 2}
    assert 64 < width < 256
    assert matrices == {(onnx.TensorProto.INT8, 64, width), (onnx.TensorProto.INT8, 10, width)}


@pytest.mark.parametrize("name", ["prices", "masks", "stream"])
def test_other_tasks_score_as_the_run_does(name):
    files = int8_export.export_int8(trained(name), Path(f"{name}.onnx")).files
    assert files["float"]["test_loss"] == pytest.approx(structlearn.evaluate(name)["test_loss"], rel=1e-3)
    assert files["int8"]["test_loss"] == pytest.approx(files["float"]["test_loss"], rel=0.1)
    assert files["int8"]["test_loss"] != files["float"]["test_loss"]


class Words(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.table = nn.EmbeddingBag(2000, 32) if kind == "bag" else nn.Embedding(2000, 32, padding_idx=0)
        self.head = nn.Linear(32, 2000, bias=False) if kind == "tied" else nn.Identity()
        if kind == "tied":
            self.head.weight = self.table.weight
        else:
            self.table.weight.data[-1] *= 1000  # one scale for all rows would round the others to zero

    def forward(self, tokens):
        return self.head(self.table(tokens))


@pytest.mark.cpu
@pytest.mark.parametrize("kind", ["lookup", "tied", "bag"])
def test_embeddings_shrink_and_keep_their_values(kind, tmp_path):
    model, tokens = Words(kind).eval(), torch.arange(24).view(4, 6)
    source, target, feed = tmp_path / "float.onnx", tmp_path / "int8.onnx", {"tokens": tokens.numpy()}
    with export_context():
        torch.onnx.export(model, (tokens,), source, dynamo=True, external_data=False, verbose=False)
    int8_export._quantize(source, target, [feed], model)
    onnx.checker.check_model(target)
    assert target.stat().st_size < 0.4 * source.stat().st_size
    expected = model(tokens).detach().numpy()
    found = onnxruntime.InferenceSession(target).run(None, feed)[0]
    np.testing.assert_allclose(found, expected, atol=0.02 * abs(expected).max())


def test_other_formats_and_custom_tasks_are_refused():
    with pytest.raises(ConfigError, match="only ONNX files"):
        export_command(Path(), None, Path("a.pt2"), int8=True)
    with pytest.raises(ConfigError, match="custom task"):
        export_command(trained("task"), None, Path("a.onnx"), int8=True)
    assert not list(Path().glob("a.*"))


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({}, None),
        ({"test_accuracy": 0.88}, "int8 loses 2 points of test accuracy, on 50 samples"),
        ({"test_loss": 1.1}, "int8 raises the test loss by 10.0%"),
        ({"test_loss": None}, "the test loss of int8 is not finite; use the float file"),
        ({"batch_ms": 3}, "int8 is slower on this processor: 1.50 times the time for 256 samples"),
        ({"bytes": 101}, "the int8 file is no smaller: the model has too few weights"),
    ],
)
def test_each_loss_is_said(change, warning):
    before = {"test_accuracy": 0.9, "test_loss": 1, "test_samples": 50, "ms": 1, "batch": 256, "batch_ms": 2}
    found = int8_warnings(before | {"bytes": 100}, before | {"bytes": 30} | change)
    assert list(found) == ([warning] if warning else [])
