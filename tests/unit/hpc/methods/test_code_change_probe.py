"""A network of the user's own whose code was edited is noticed by what it computes."""

import sys

import h5py
import numpy as np
import pytest
import torch
from torch import nn

from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.config.sections.model import CustomModel, Mlp
from structlearn.hpc.config.source_checksums import custom_source_checksums
from structlearn.hpc.methods.code_change_probe import _evenly_spaced, probe_model, probes_differ, repeat_probe
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest

OWN = CustomModel(name="net:build")
CODE = """
from torch import nn

class Net(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.hidden, self.norm, self.head = nn.Linear(inputs, 16), nn.BatchNorm1d(16), nn.Linear(16, outputs)
        self.drop = nn.Dropout(0.1)

    def forward(self, x):
        return self.head(self.drop(self.norm(self.hidden(x.flatten(1))).relu()))

def build(input_shape, outputs):
    return Net(input_shape.numel() if hasattr(input_shape, "numel") else 64, outputs)
"""
EDITS = {
    "nothing": (("", ""), False),
    "a comment": (("from torch", "# mine\nfrom torch"), False),
    "another activation": ((".relu()", ".tanh()"), True),
    "a residual": (("self.drop(", "x.flatten(1)[:, :16] + self.drop("), True),
    "other initial weights": (("self.drop = ", "nn.init.zeros_(self.head.weight); self.drop = "), False),
    "dropout": (("Dropout(0.1)", "Dropout(0.5)"), False),
    "another size": (("16", "17"), True),
}


def built(code):
    names = {}
    exec(code, names)
    return names["build"](torch.Size([1, 8, 8]), 10)


@pytest.mark.parametrize(("edit", "seen"), EDITS.values(), ids=EDITS)
def test_what_a_network_computes_tells_whether_its_code_has_changed(edit, seen):
    example = torch.zeros(2, 1, 8, 8)
    before, after = (probe_model(OWN, built(code), example) for code in (CODE, CODE.replace(*edit)))
    assert before is not None
    assert probes_differ(before, after) == seen


def test_the_network_stays_as_it_was():
    network = built(CODE)
    network.norm.eval()
    before = {name: value.clone() for name, value in network.state_dict().items()}
    torch.manual_seed(3)
    probe_model(OWN, network, torch.zeros(2, 1, 8, 8))
    drawn = torch.rand(1)
    torch.manual_seed(3)
    assert torch.equal(drawn, torch.rand(1))
    assert all(torch.equal(value, before[name]) for name, value in network.state_dict().items())
    assert [each.training for each in (network, network.norm, network.drop)] == [True, False, True]


class Counting(nn.Module):
    """Remembers its calls, as no tensor does."""

    def __init__(self):
        super().__init__()
        self.layer, self.calls = nn.Linear(3, 2), []

    def forward(self, x):
        self.calls.append(len(x))
        return self.layer(x)


def test_a_network_does_not_remember_the_call():
    network = Counting()
    assert probe_model(OWN, network, torch.zeros(2, 3)) is not None
    assert network.calls == []


class Odd(nn.Module):
    """Outputs of several kinds, noise, and tokens as inputs."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(5, 4)

    def forward(self, x):
        values = self.table(x)
        return {"noisy": values + torch.randn_like(values), "all": (values, values.sum())}


def test_odd_networks_are_probed_too():
    tokens = torch.zeros(2, 3, dtype=torch.int64)
    one, other = (probe_model(OWN, Odd(), tokens) for _ in range(2))
    assert torch.equal(one, other)


class Windowed(nn.Module):
    def __init__(self, window):
        super().__init__()
        self.positions, self.window = nn.Embedding(128, 8), window

    def forward(self, tokens):
        places = torch.arange(tokens.shape[1])
        x, distances = self.positions(tokens + places), places[:, None] - places
        return nn.functional.scaled_dot_product_attention(x, x, x, (distances >= 0) & (distances < self.window)), x[0]


def test_a_changed_attention_window_is_noticed():
    before, after = (probe_model(OWN, Windowed(window), torch.zeros(2, 128).long()) for window in (32, 64))
    assert probes_differ(before, after)


RELATIVE = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(7, 8), nn.Linear(8, 7)

    def forward(self, tokens):
        x, places = self.table(tokens), torch.arange(tokens.shape[1])
        distances = places[:, None] - places
        mask = (distances >= 0) & (distances < 32)
        return self.head(nn.functional.scaled_dot_product_attention(x, x, x, mask).relu())

def build(input_shape, outputs):
    return Net()
"""


@pytest.mark.parametrize(
    ("length", "old", "new"),
    [
        (128, "< 32", "< 64"),
        (256, "< 32", "< 33"),
        (256, "< 32", "< 200"),
        (256, "x, x, x,", "x, x, x.flip(0),"),
    ],
)
def test_a_model_without_absolute_positions_shows_what_it_attends_to(length, old, new):
    example = torch.zeros(2, length).long()
    before = probe_model(OWN, built(RELATIVE), example)
    assert before.equal(repeat_probe(before, OWN, built(RELATIVE), example))
    assert probes_differ(before, probe_model(OWN, built(RELATIVE.replace(old, new)), example))


def test_a_model_that_needs_its_length_is_probed_at_that_length():
    code, example = RELATIVE.replace("tokens.shape[1]", "256"), torch.zeros(2, 256).long()
    before = probe_model(OWN, built(code), example)
    assert probes_differ(before, repeat_probe(before, OWN, built(code.replace("< 32", "< 64")), example))
    assert not probes_differ(before, repeat_probe(before, OWN, built(RELATIVE), example))


@pytest.mark.gpu
@pytest.mark.parametrize(("extra", "place"), [("0", "cuda"), ("x.is_cuda * 1e-2", "cpu")])
def test_a_long_sample_is_probed_on_the_gpu_if_that_gives_the_same(extra, place, monkeypatch):
    code = RELATIVE.replace("shape[1])", "shape[1], device=tokens.device)").replace(".relu())", f".relu()) + {extra}")
    model, example, seen = built(code).cpu(), torch.zeros(2, 256, device="cpu").long(), []
    model.table.register_forward_pre_hook(lambda _, given: seen.append((given[0].shape[1], given[0].device.type)))
    torch.cuda.init()
    probe = probe_model(OWN, model, example)
    assert [device for length, device in seen if length == 256] == [place]
    assert probes_differ(probe, probe_model(OWN, built(code.replace("< 32", "< 200")).cpu(), example))
    monkeypatch.setattr("structlearn.hpc.methods.code_change_probe.current_device", lambda: torch.device("cpu"))
    assert torch.allclose(probe, repeat_probe(probe, OWN, model, example), atol=1e-5)


def test_a_probe_keeps_the_entries_that_stored_probes_have():
    vectors = [torch.randn(size) for size in (1000, 3, 0, 77)]
    assert _evenly_spaced(vectors).equal(torch.cat(vectors).double()[::17])


def test_what_is_not_known_has_not_changed():
    assert probe_model(Mlp(), nn.Linear(3, 3), torch.zeros(2, 3)) is None
    assert probe_model(OWN, nn.Linear(3, 3), torch.zeros(2, 4)) is None  # it cannot be called
    assert not probes_differ(None, torch.ones(3))
    assert not probes_differ(torch.ones(3), None)


# --- runs ------------------------------------------------------------------------------------------------


@pytest.fixture
def edit(tmp_path, monkeypatch):
    """Write the user's module, as if a new process would import it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(old="", new=""):
        (tmp_path / "net.py").write_text(CODE.replace(old, new))
        sys.modules.pop("net", None)

    write()
    yield write
    sys.modules.pop("net", None)


def train(epochs, run_dir="run", **model):
    config = validate_config({
        "run_dir": run_dir, "epochs": epochs, "data": {"name": "digits", "train_size": 96},
        "model": {"name": "net:build", **model},
    })  # fmt: skip
    assert run_rank(config, StopRequest(), progress="plain") == 0


def test_a_run_whose_network_has_changed_is_refused(edit, capsys):
    train(1)
    edit(".relu()", ".tanh()")
    with pytest.raises(AssertionError):
        train(2)
    assert "model.name: net:build gives different outputs than when this run was trained" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="run: net:build gives different outputs"):
        load_finished_run(_path("run"))
    train(1, "other", weights="run")
    assert "its code has changed. Its weights are taken all the same" in capsys.readouterr().err
    edit()
    train(2)
    load_finished_run(_path("run"))


@pytest.mark.parametrize(("is_released", "change"), [(False, ("< 32", "< 64")), (True, (".relu()", ".tanh()"))])
def test_a_resume_compares_the_probe_of_a_language_model(is_released, change, edit, tmp_path, monkeypatch, capsys):
    for split in ("train", "val", "test"):
        np.random.default_rng(len(split)).integers(7, size=1025, dtype=np.uint16).tofile(f"{split}.bin")

    def run(steps, code):
        edit(CODE, code)
        data = {"name": "tokens", "root": str(tmp_path), "length": 256, "batch_size": 2, "vocab_size": 7}
        values = {"run_dir": "run", "steps": steps, "model": {"name": "net:build"}, "data": data}
        return run_rank(validate_config(values | {"evaluation": {"every_steps": 1}}), StopRequest(), progress="plain")

    with monkeypatch.context() as patch:
        if is_released:  # up to 0.7.0, the tokens were all zeros
            patch.setattr("structlearn.hpc.methods.code_change_probe._is_blank_tokens", lambda _: False)
        assert run(1, RELATIVE) == 0
    assert run(2, RELATIVE.replace(*change)) != 0
    assert "its code has changed" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="gives different outputs"):
        load_finished_run(_path("run"))
    assert run(2, RELATIVE) == 0
    load_finished_run(_path("run"))


WATCHED = """
    passes = []

    def forward(self, tokens):
        if tokens.shape[1] == 256:
            self.passes.append(len(tokens))
        assert not self.training or not torch.is_grad_enabled(), f"first step after {self.passes[:-1]}"
"""


def test_the_probe_is_the_only_check_of_a_language_model_at_its_full_length(edit, tmp_path, monkeypatch, capsys):
    for split in ("train", "val", "test"):
        np.random.default_rng(len(split)).integers(7, size=1025, dtype=np.uint16).tofile(f"{split}.bin")
    edit(CODE, RELATIVE.replace("\n    def forward(self, tokens):\n", WATCHED))
    monkeypatch.setattr("structlearn.hpc.methods.size_counter.SizeCounter._count_flops", lambda *_: 1)
    data = {"name": "tokens", "root": str(tmp_path), "length": 256, "batch_size": 2, "vocab_size": 7}
    values = {"run_dir": "run", "steps": 1, "model": {"name": "net:build"}, "optimizer": {"name": "sgd"}, "data": data}
    assert run_rank(validate_config(values), StopRequest(), progress="plain") != 0
    assert "AssertionError: first step after [1]" in capsys.readouterr().err


def _path(name):
    from pathlib import Path

    return Path(name)


def test_an_edit_that_trains_otherwise_is_in_the_record(edit, capsys):
    train(1)
    edit("Dropout(0.1)", "Dropout(0.5)")
    train(2)
    assert "from epoch 2 on: epochs 2, before 1; code of net changed" in capsys.readouterr().out
    with h5py.File("run/record.h5") as file:
        assert list(file["changes/key"][()]) == [b"epochs", b"code of net"]


# --- sources -----------------------------------------------------------------------------------------------


def own(name):
    return validate_config({"model": {"name": name}, "regularizers": [{"name": "elsewhere:Noise"}]})


def test_sources_are_found_without_being_imported(edit, tmp_path):
    (tmp_path / "mine" / "deep").mkdir(parents=True)
    for name in ("__init__", "nets"):
        (tmp_path / "mine" / "deep" / f"{name}.py").write_text("raise SystemExit(3)\n")
    assert custom_source_checksums([own("mine.deep.nets:build"), own("net:build")]).keys() == {"mine.deep.nets", "net"}
    assert custom_source_checksums([own("numpy:ones"), own("mine.deep.nowhere:build"), own("builtins:dict")]) == {}


@pytest.mark.parametrize(
    ("old", "new", "same"),
    [
        ("class Net", "# A comment.\n\n\nclass Net", True),
        ("outputs)\n", "outputs)  # as many as classes\n", True),
        ("0.1", "0.2", False),
        ("return", "return (", False),  # no program any more
    ],
)
def test_comments_do_not_count(old, new, same, edit):
    before = custom_source_checksums([own("net:build")])
    edit(old, new)
    assert (custom_source_checksums([own("net:build")]) == before) == same


def test_a_large_model_is_probed_with_shared_matrices(monkeypatch):
    def probe(activation):
        return probe_model(OWN, nn.Sequential(nn.Linear(8, 8), activation, nn.Linear(8, 8)), torch.zeros(2, 8))

    released = probe(nn.ReLU())
    monkeypatch.setattr("structlearn.hpc.methods.code_change_probe._MAX_DISTINCT_WEIGHTS", 0)
    assert probe(nn.ReLU()).equal(probe(nn.ReLU()))
    assert probes_differ(probe(nn.ReLU()), probe(nn.Tanh()))
    assert not probes_differ(released, probe(nn.ReLU()))
