"""A run respects a custom model: its modes, its uncommon state, and its outputs in each export."""

import sys

import numpy as np
import pytest
import torch
from devices import DEVICE, rng_state
from torch import nn

import structlearn
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.model_check import check_model
from structlearn.hpc.methods.pretrained.load_weights import load_matching_layers, read_pretrained
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import export_formats
from structlearn.hpc.trained.export_model import export_run, load_exportable

pytest.importorskip("onnxscript")


class Adapted(nn.Sequential):
    """Merges an adapter into its last layer in `eval()`, as LoRA libraries do; its `train()` returns nothing."""

    merged = False

    def train(self, mode=True):
        super().train(mode)
        if self.merged == mode:
            self[-1].bias.data[0] += -1.0 if mode else 1.0
            self.merged = not mode


def layers(input_shape, outputs, variant):
    net = (Adapted if variant == "adapted" else nn.Sequential)(
        nn.Flatten(), nn.Linear(64, 12), nn.BatchNorm1d(12), nn.ReLU(),
        nn.Linear(12, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Linear(12, outputs),
    )  # fmt: skip
    if variant == "frozen":
        net[2].eval()
    if variant == "hooked":
        net[2].register_forward_hook(lambda _, __, y: y.tanh())
    if variant == "moved":
        net.to(DEVICE)
    return net.eval() if variant == "loaded" else net


class Uncommon(nn.Module):
    def __init__(self, input_shape, outputs, extra="plain"):
        super().__init__()
        self.first, self.last = nn.Linear(64, 8), nn.Linear(8, outputs)
        self.gain = nn.Parameter(torch.ones(4, dtype=torch.complex64))
        self.register_buffer("phase", torch.exp(1j * torch.arange(4.0).double()).conj())
        self.register_buffer("codes", torch.arange(8.0).to(torch.float8_e4m3fn))
        self.register_buffer("graph", torch.eye(8).roll(1, 0).to_sparse())
        self.register_buffer("serial", torch.tensor(7, dtype=torch.uint32))
        self.register_buffer("nothing", torch.zeros(0, 3, dtype=torch.bool))
        self.extra = {"steps": 0, "scales": [torch.ones(())]} if extra == "plain" else {1, 2}

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state

    def forward(self, x):
        self.extra["steps"] += self.training
        hidden = torch.view_as_complex(self.first(x.flatten(1)).view(-1, 4, 2)) * self.gain * self.phase.cfloat()
        return self.last((self.graph @ torch.view_as_real(hidden).flatten(1).T).T + self.codes.float() / 8)


class Traced(nn.Module):
    """Computes something else when it is exported."""

    def __init__(self, input_shape, outputs):
        super().__init__()
        self.layer = nn.Linear(64, outputs, bias=False)

    def forward(self, x):
        return self.layer(x.flatten(1)) * (1.1 if torch.compiler.is_compiling() else 1.0)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Train a model of this file for some epochs of four steps, and return the run's folder."""
    monkeypatch.setitem(sys.modules, "custom_models", sys.modules[__name__])

    def train(name, options=None, folder="run", **keys):
        model, data = {"name": f"custom_models:{name}", **(options or {})}, {"name": "digits", "train_size": 128}
        config = validate_config({"run_dir": str(tmp_path / folder), "epochs": 1, "model": model, "data": data, **keys})
        threads = torch.get_num_threads()
        try:
            assert run_rank(config, StopRequest(), progress="none") == 0
        finally:
            torch.set_num_threads(threads)
        return tmp_path / folder

    return train


def batches_seen(run_dir):
    return [
        int(each.num_batches_tracked)
        for each in load_finished_run(run_dir).model.modules()
        if type(each) is nn.BatchNorm1d
    ]


def run_outputs(run_dir, x):
    return load_finished_run(run_dir, plain=False).model(x).detach()


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"optimizer": {"name": "alrao", "heads": 2}},
        {"pruning": {"name": "norm", "threshold": 0.55}},
        {"sparsity": {"name": "ticket", "rounds": 1}},
        {"record": {"noise_every": 2, "smoothness_every": 2}},
    ],
    ids=lambda keys: next(iter(keys), "plain"),
)
def test_a_module_in_eval_stays_there(run, keys, capsys):
    folder = run("layers", {"variant": "frozen"}, epochs=2, **keys)
    frozen, trained = batches_seen(folder)
    assert frozen == 0 < trained
    assert load_finished_run(folder).keep_eval == ["2"]
    assert "evaluation mode throughout training (no dropout, frozen statistics): 2\n" in capsys.readouterr().err


def test_it_stays_there_when_the_run_resumes(run):
    run("layers", {"variant": "frozen"}, answer="last")
    assert batches_seen(run("layers", {"variant": "frozen"}, answer="last", epochs=2)) == [0, 8]


def test_a_model_wholly_in_eval_trains_as_any_other(run):
    loaded, usual = (
        load_finished_run(run("layers", {"variant": each}, each)).model.state_dict() for each in ("loaded", "usual")
    )
    assert state_checksum(loaded.values()) == state_checksum(usual.values())


@pytest.mark.device_ci
@pytest.mark.gpu
@pytest.mark.parametrize("key", ["initialisation", "weights"])
def test_a_model_that_its_function_moves_to_the_gpu_trains_as_any_other(run, key):
    value = str(run("layers", {"variant": "usual"})) if key == "weights" else "lsuv"
    moved, usual = (
        load_finished_run(run("layers", {"variant": variant, key: value}, variant)).model.state_dict()
        for variant in ("moved", "usual")
    )
    assert state_checksum(moved.values()) == state_checksum(usual.values())


@pytest.mark.device_ci
def test_loading_a_run_leaves_the_random_generators_alone(run):
    folder = run("layers", {"variant": "usual"})
    before = rng_state()
    load_finished_run(folder)
    assert all(map(torch.equal, rng_state(), before, strict=True))


def test_what_eval_merges_into_weights_is_merged_once(run):
    adapted, usual = (load_finished_run(run("layers", {"variant": each}, each)).model for each in ("adapted", "usual"))
    torch.testing.assert_close(adapted[-1].bias - usual[-1].bias, torch.eye(10)[0])


def test_uncommon_state_is_resumed_exported_and_loaded(run, tmp_path):
    keys = {"answer": "last", "optimizer": {"name": "adam"}}
    run("Uncommon", folder="resumed", **keys)
    resumed, straight = (run("Uncommon", folder=each, epochs=2, **keys) for each in ("resumed", "straight"))
    wanted = load_finished_run(straight).model
    assert wanted.gain.imag.any()
    assert state_checksum(load_finished_run(resumed).model.state_dict().values()) == state_checksum(
        wanted.state_dict().values()
    )
    export_run(resumed, "safetensors", tmp_path / "net.safetensors")
    for source in (str(resumed), str(tmp_path / "net.safetensors")):
        new = Uncommon((1, 8, 8), 10)
        assert load_matching_layers(new, source, read_pretrained(source).tensors, "custom", 10) == ("", [])
        assert new.extra["steps"] == 8
        assert state_checksum(new.state_dict().values()) == state_checksum(wanted.state_dict().values())


def test_state_that_no_checkpoint_holds_is_refused_before_training():
    config = validate_config({"model": {"name": "nets:Uncommon"}})
    with pytest.raises(ConfigError, match="state _extra_state: set cannot be written to a checkpoint"):
        check_model(config, Uncommon((1, 8, 8), 10, "set"), torch.zeros(2, 1, 8, 8), "classification", 10)


def test_a_file_with_other_outputs_does_not_replace_the_earlier_one(run, tmp_path):
    out = tmp_path / "files" / "net.pt2"
    out.parent.mkdir()
    out.write_text("earlier")
    with pytest.raises(RunError, match=r"other outputs than the run's model \(by 0.1 of the largest"):
        export_run(run("Traced"), "pt2", out)
    assert [each.read_text() for each in out.parent.iterdir()] == ["earlier"]


def test_switches_that_cannot_be_folded_are_exported_as_they_are(run, tmp_path):
    folder, x = run("layers", {"variant": "hooked"}, pruning={"name": "shrinknets"}), torch.randn(9, 1, 8, 8)
    export_run(folder, "pt2", tmp_path / "net.pt2")
    torch.testing.assert_close(torch.export.load(tmp_path / "net.pt2").module()(x), run_outputs(folder, x))
    with pytest.raises(RunError, match="take --format pt2 or onnx"):
        export_run(folder, "safetensors", tmp_path / "net.safetensors")
    with pytest.raises(ConfigError, match="has no plain weights"):
        read_pretrained(str(folder))


def test_plain_keeps_switches_that_cannot_be_folded():
    x = torch.randn(9, 1, 8, 8)
    training = structlearn.prepare(layers(None, 10, "hooked"), structlearn.methods.shrinknets(), example=x)
    with pytest.warns(UserWarning, match="changes this model's outputs"):
        plain = training.export_model()
    torch.testing.assert_close(plain(x), training.model.eval()(x))


def test_large_onnx_weights_go_to_a_file_beside_the_graph(run, tmp_path, monkeypatch):
    monkeypatch.setattr(export_formats, "ONNX_INLINE_BYTES", 1000)
    folder, out, x = run("layers", {"variant": "hooked"}), tmp_path / "files" / "net.onnx", torch.randn(9, 1, 8, 8)
    done = export_run(folder, "onnx", out)
    assert sorted(each.name for each in out.parent.iterdir()) == ["net.onnx", "net.onnx.data"]
    assert done.bytes == sum(each.stat().st_size for each in out.parent.iterdir())
    assert done.notes == (f"the weights are in {out}.data; keep that file beside net.onnx",)
    session = pytest.importorskip("onnxruntime").InferenceSession(out)
    assert session.get_inputs()[0].shape[0] == "batch"
    np.testing.assert_allclose(session.run(None, {"input": x.numpy()})[0], run_outputs(folder, x), atol=1e-5)
    network = load_exportable(folder)
    assert list(network.merged) == ["5"]
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    run_file, notes = export_formats.load_onnx(network, out)
    assert network.reference.error(run_file(network.reference)) < 1e-5
    assert "checked with onnx.reference" in notes[0]
