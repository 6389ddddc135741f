"""Exports of recurrent models take any length, and a message says what stays fixed."""

import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_check import write_most_dynamic
from structlearn.hpc.trained.export_formats import ExportableModel
from structlearn.hpc.trained.export_inputs import DynamicAxes, ModelSignature
from structlearn.hpc.trained.export_model import export_run
from tests.support.with_sgd import resolve_with_sgd

pytestmark = pytest.mark.usefixtures("onnx_registry_once")


def load(path):
    if path.suffix == ".pt2":
        program = torch.export.load(path)
        assert "structlearn" not in program.graph_module.code
        return program.module()
    session = pytest.importorskip("onnxruntime").InferenceSession(path)

    def run(*inputs):
        feed = {one.name: tensor.numpy() for one, tensor in zip(session.get_inputs(), inputs, strict=True)}
        outputs = tuple(map(torch.from_numpy, session.run(None, feed)))
        return outputs[0] if len(outputs) == 1 else outputs

    return run


def export(model, example, path):
    signature = ModelSignature.of(model.eval().requires_grad_(False), example, {})
    reference = ReferenceOutputs(model, signature.example, signature)
    axes = DynamicAxes.find(model, signature, lengths=True)
    network = ExportableModel(model, signature.example, {}, (), {}, reference, True, signature, axes)
    return write_most_dynamic(network, path.suffix[1:], path)


class Layers(nn.Module):
    """Each kind of cell, in both layouts, with all outputs and a given state."""

    def __init__(self):
        super().__init__()
        self.lstm = nn.LSTM(3, 4, num_layers=2, bidirectional=True, batch_first=True, dropout=0.5)
        self.gru = nn.GRU(8, 4, bidirectional=True)
        self.tanh = nn.RNN(8, 5, num_layers=2, bias=False)
        self.relu = nn.RNN(5, 2, nonlinearity="relu", bidirectional=True, batch_first=True)

    def forward(self, x):
        x, (hidden, cells) = self.lstm(x)
        x, state = self.gru(x.transpose(0, 1), cells[:2])
        x = self.relu(self.tanh(x)[0].transpose(0, 1))[0]
        return x.reshape(-1, 4), hidden, cells, state


@pytest.mark.parametrize("kind", ["onnx", "pt2"])
def test_every_kind_of_cell_takes_any_length_and_batch(kind, tmp_path):
    model, path = Layers(), tmp_path / f"model.{kind}"
    assert export(model, (torch.randn(2, 6, 3),), path) == ("input float32 (batch, length, 3)", [])
    file = load(path)
    for shape in ((1, 1), (5, 2), (1, 40)):
        x = torch.randn(*shape, 3)
        torch.testing.assert_close(tuple(file(x)), model(x))


class Packed(nn.Module):
    def __init__(self, keeps_length, is_sorted):
        super().__init__()
        self.embed, self.lstm = nn.Embedding(9, 3), nn.LSTM(3, 4, 2, bidirectional=True, batch_first=True)
        self.keeps_length, self.is_sorted = keeps_length, is_sorted

    def forward(self, tokens, lengths):
        packed = pack_padded_sequence(self.embed(tokens), lengths.cpu(), True, enforce_sorted=self.is_sorted)
        output, (hidden, cells) = self.lstm(packed)
        padded, _ = pad_packed_sequence(output, True, -1.0, tokens.shape[1] if self.keeps_length else None)
        return padded, padded.mean(1), hidden, cells


@pytest.mark.parametrize(("keeps_length", "is_sorted"), [(False, False), (True, True)])
def test_packed_sequences_take_any_lengths_in_onnx(keeps_length, is_sorted, tmp_path):
    pytest.importorskip("onnxruntime")
    model, path = Packed(keeps_length, is_sorted), tmp_path / "model.onnx"
    written = export(model, (torch.randint(9, (2, 6)), torch.tensor([6, 3])), path)
    assert written == ("tokens int64 (batch, length), lengths int64 (batch)", [])
    for length, lengths in ((11, [2, 9, 1, 4]), (3, [3])):
        inputs = torch.randint(9, (len(lengths), length)), torch.tensor(sorted(lengths)[::-1] if is_sorted else lengths)
        torch.testing.assert_close(load(path)(*inputs), model(*inputs))


def test_a_refusal_names_the_missing_runtime_whose_substitute_ignores_packed_lengths(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    with pytest.raises(RunError, match=r"onnxruntime.*onnx\.reference"):
        export(Packed(True, True), (torch.randint(9, (2, 6)), torch.tensor([6, 3])), tmp_path / "model.onnx")


class Stepping(nn.RNNCell):
    def forward(self, x):
        state = None
        for step in range(x.shape[1]):
            state = super().forward(x[:, step], state)
        return state


class Truncating(nn.Linear):
    def forward(self, x):
        return super().forward(x[:, :20] if x.shape[1] > 20 else x).mean(1)


class Squeezing(nn.Linear):
    def forward(self, x):
        return super().forward(x.mean(1)).squeeze()


@pytest.mark.parametrize(
    ("kind", "inputs", "note"),
    [
        (Stepping, "(batch, 6, 3)", "takes only inputs of the sizes"),
        (Truncating, "(batch, length <= 20, 3)", ""),
        (Squeezing, "(batch, length, 3)", ""),
    ],
)
def test_what_a_trace_has_fixed_is_said(kind, inputs, note, tmp_path):
    pytest.importorskip("onnxruntime")
    written = export(kind(3, 2), (torch.randn(2, 6, 3),), tmp_path / "model.onnx")
    assert written.inputs == f"input float32 {inputs}"
    assert note in "".join(written.notes)
    assert bool(note) == bool(written.notes)


@pytest.mark.parametrize("kind", ["onnx", "pt2"])
def test_the_built_in_lstm_takes_any_length(kind, tmp_path):
    (tmp_path / "text.txt").write_text("".join(np.random.default_rng(0).choice(list("abc "), 800)))
    keys = {
        "data": {"name": "text", "root": str(tmp_path / "text.txt"), "length": 4, "batch_size": 16},
        "model": {"name": "lstm", "hidden": 6, "embedding": 3},
    }
    run, path = tmp_path / "run", tmp_path / f"model.{kind}"
    run_rank(resolve_with_sgd(keys | {"epochs": 1, "run_dir": str(run)}), StopRequest())
    assert export_run(run, kind, path).inputs == "input int64 (batch, length)"
    tokens = torch.randint(4, (1, 23))
    torch.testing.assert_close(load(path)(tokens), load_finished_run(run).model(tokens))
