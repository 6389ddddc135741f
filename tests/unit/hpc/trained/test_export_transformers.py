"""`export --format transformers`: the folder gives the run's logits, and replaces nothing of the user's."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import structlearn
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import causal_lm_conversion
from structlearn.jobs.commands.export import export_command
from structlearn.models import build
from structlearn.structure import Plan, Structure

transformers = pytest.importorskip("transformers")

LENGTH = 70
TOKENS = torch.randint(11, (3, LENGTH), generator=torch.Generator().manual_seed(0))
SIZES = {"embedding": 16, "heads": 4, "layers": 2}
LLAMA, GPT = {"name": "llama", **SIZES}, {"name": "gpt", **SIZES}
UNIFORM = {"name": "budget", "parameters": 0.6, "uniform": True}
RUNS = {
    "llama": {"model": LLAMA},
    "llama-tied-grouped": {"model": LLAMA | {"tied": True, "kv_heads": 2, "dropout": 0.1, "width": 1.5}},
    "llama-auto": {"model": LLAMA, "optimizer": {"name": "auto"}},
    "llama-pruned": {"model": LLAMA, "pruning": UNIFORM, "steps": 20},
    "gpt": {"model": GPT | {"activation": "relu", "hidden": 10}},
    "gpt-tied": {"model": GPT | {"tied": True, "dropout": 0.1}},
    "gpt-pruned": {"model": GPT, "pruning": UNIFORM, "steps": 20},
}
ALONE = """
import sys
sys.modules["structlearn"] = None  # importing it fails
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM
logits = AutoModelForCausalLM.from_pretrained("out")(load_file("given")["tokens"]).logits
save_file({"logits": logits}, "found")
"""


def train(folder: Path, **sections: Any) -> Path:
    for seed, split in enumerate(("train", "val")):
        np.random.default_rng(seed).binomial(10, 0.3, 1500).astype("<u2").tofile(folder / f"{split}.bin")
    data = {"name": "tokens", "root": str(folder / "train.bin"), "vocab_size": 11, "length": LENGTH, "batch_size": 2}
    # A high rate takes attention away from uniform, which would hide wrong positions.
    options = {"steps": 4, "answer": "last", "optimizer": {"name": "adam", "lr": 0.05}} | sections
    options |= {"data": data, "run_dir": str(folder / "run")}
    threads = torch.get_num_threads()
    if isinstance(options["model"], nn.Module):
        structlearn.train(**options, progress="none")
    else:  # `structlearn.train` would start a process
        assert run_rank(validate_config(options), StopRequest(), progress="none") == 0
    torch.set_num_threads(threads)
    return folder / "run"


def exported(run: Path, out: Path) -> Any:
    export_command(run, "transformers", out)
    return transformers.AutoModelForCausalLM.from_pretrained(out)


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train(tmp_path_factory.mktemp("llama"), model=LLAMA)


@pytest.mark.parametrize("name", RUNS)
def test_the_folder_gives_the_logits_of_the_run(name: str, tmp_path: Path) -> None:
    run = train(tmp_path, **RUNS[name])
    ours, theirs = structlearn.load(run), exported(run, tmp_path / "out")
    torch.testing.assert_close(theirs(TOKENS).logits, ours(TOKENS), rtol=0, atol=2e-5)
    assert theirs.config.max_position_embeddings == LENGTH
    assert theirs.generation_config.eos_token_id is None
    assert (theirs.lm_head.weight is theirs.get_input_embeddings().weight) == (name == "llama-tied-grouped")
    text = theirs.generate(TOKENS[:, :3], max_new_tokens=5)
    assert text[:, 3:].equal(ours(text)[:, 2:7].argmax(-1))


@pytest.mark.parametrize(
    ("name", "dtype", "stored"),
    [("llama", "bfloat16", "bfloat16"), ("llama", "float16", "float16"), ("gpt", "bfloat16", "float32")],
)
def test_16_bit_weights_are_not_rounded_again(name: str, dtype: str, stored: str, tmp_path: Path) -> None:
    model = build(name, (LENGTH,), 11, **SIZES).to(getattr(torch, dtype))
    run = train(tmp_path, model=model, optimizer={"name": "sgd"})
    ours, theirs = structlearn.load(run), exported(run, tmp_path / "out")
    assert (ours.head.weight.dtype, theirs.dtype) == (getattr(torch, dtype), getattr(torch, stored))
    torch.testing.assert_close(theirs.float()(TOKENS).logits, ours.float()(TOKENS), rtol=0, atol=2e-5)


def test_a_model_of_transformers_keeps_its_class(tmp_path: Path) -> None:
    config = transformers.OPTConfig(
        vocab_size=11, hidden_size=8, ffn_dim=8, num_hidden_layers=1, num_attention_heads=2, use_cache=False
    )
    run = train(tmp_path, model=transformers.OPTForCausalLM(config))
    theirs = exported(run, tmp_path / "out")
    assert type(theirs) is transformers.OPTForCausalLM
    torch.testing.assert_close(theirs(TOKENS).logits, structlearn.load(run)(TOKENS).logits)


@pytest.mark.slow
def test_the_folder_loads_without_structlearn(run: Path, tmp_path: Path) -> None:
    export_command(run, "transformers", tmp_path / "out")
    save_file({"tokens": TOKENS}, tmp_path / "given")
    subprocess.run([sys.executable, "-c", ALONE], cwd=tmp_path, check=True, timeout=300)
    torch.testing.assert_close(load_file(tmp_path / "found")["logits"], structlearn.load(run)(TOKENS))


@pytest.mark.parametrize(
    ("model", "reason"), [(LLAMA | {"activation": "maxmin"}, "MaxMin"), ({"name": "lstm", "hidden": 4}, "lstm")]
)
def test_other_models_are_refused_and_leave_nothing(model: dict[str, Any], reason: str, tmp_path: Path) -> None:
    with pytest.raises(RunError, match=f"{reason}.*--format pt2"):
        export_command(train(tmp_path, model=model), "transformers", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_unequal_blocks_are_refused() -> None:
    model = build("llama", (LENGTH,), 11, hidden=10, **SIZES)
    structure = Structure(model, TOKENS)
    structure.apply(Plan({next(name for name, width in structure.widths.items() if width == 10): (0, 1)}))
    with pytest.raises(ValueError, match="uniform"):
        causal_lm_conversion.convert_causal_lm(model, LENGTH)


def test_other_logits_leave_the_earlier_export(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    export_command(run, "transformers", tmp_path)
    before = contents(tmp_path)
    monkeypatch.setattr(causal_lm_conversion, "_ACTIVATIONS", {nn.SiLU: "tanh"})
    with pytest.raises(RunError, match="logits differ"):
        export_command(run, "transformers", tmp_path)
    assert contents(tmp_path) == before


def test_an_export_replaces_only_an_earlier_one(run: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    export_command(train(tmp_path, model=GPT), "transformers", out)
    own = {"tokenizer.json": b"{}", "generation_config.json": b'{"eos_token_id": 3}', "notes.txt": b"mine"}
    for name, content in own.items():
        (out / name).write_bytes(content)
    assert exported(run, out).config.model_type == "llama"
    assert contents(out).items() >= own.items()
    assert contents(out).keys() - own.keys() == {"config.json", "model.safetensors"}


@pytest.mark.parametrize("name", ["config.json", "model.safetensors", "adapter_config.json"])
def test_the_files_of_another_model_are_kept(name: str, run: Path, tmp_path: Path) -> None:
    if name.endswith(".json"):
        (tmp_path / name).write_text('{"transformers_version": "5.0.0"}')
    else:
        save_file({"weight": torch.ones(1)}, tmp_path / name, {"format": "pt"})
    before = contents(tmp_path)
    for out in (tmp_path, tmp_path / name):
        with pytest.raises(ConfigError, match=name):
            export_command(run, "transformers", out)
    assert contents(tmp_path) == before
