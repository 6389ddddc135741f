"""The checks of a language model are short where that hides nothing, and have the full length elsewhere."""

import json
import sys

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained import export_check, export_formats, export_model, export_weights
from structlearn.hpc.trained.export_inputs import DynamicAxes
from structlearn.jobs.commands.evaluate import evaluate_command
from structlearn.jobs.commands.export import export_command
from structlearn.tasks.batch_tree import iter_tensors

MISTRAL = """
from transformers import MistralConfig, MistralForCausalLM

def build(outputs):
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_key_value_heads": 1}
    config = MistralConfig(vocab_size=outputs, num_hidden_layers=1, sliding_window=96, initializer_range=0.3, **sizes)
    return MistralForCausalLM(config)
"""


def train(folder, model):
    for split in ("train", "val", "test"):
        np.random.default_rng(len(split)).integers(50, size=1025, dtype=np.uint16).tofile(folder / f"{split}.bin")
    data = {"name": "tokens", "root": str(folder), "length": 256, "batch_size": 2, "vocab_size": 50}
    config = {"run_dir": str(folder / "run"), "steps": 1, "model": model, "data": data}
    assert run_rank(validate_config(config), StopRequest(), progress="plain") == 0
    return folder / "run"


def test_evaluate_builds_no_export_and_a_wrong_late_position_is_not_exported(tmp_path, monkeypatch):
    run = train(tmp_path, {"name": "gpt", "embedding": 16, "layers": 1, "heads": 2})
    export_command(run, None, tmp_path / "right.safetensors")
    assert not (run / "inference.json").exists()

    def damage(path, tensors, metadata):
        name = next(name for name, tensor in tensors.items() if tensor.numel() == 256 * 16)
        wrong = tensors[name].clone()
        wrong.view(-1)[-1] += 1
        save_file(tensors | {name: wrong}, path, metadata)

    monkeypatch.setattr(export_formats, "save_safetensors", damage)
    with pytest.raises(RunError, match="differs from the model's"):
        export_model.export_run(run, "safetensors", tmp_path / "wrong.safetensors")
    monkeypatch.delattr(export_model, "make_exportable")
    assert evaluate_command(run, [], as_json=True) == 0
    assert json.loads((run / "inference.json").read_text())["ms"] > 0


def test_a_program_is_compared_on_few_long_samples_at_a_time(tmp_path, monkeypatch):
    run, shapes = train(tmp_path, {"name": "llama", "embedding": 16, "layers": 1, "heads": 2}), []
    outputs_of = ReferenceOutputs.outputs_of

    def watched(reference, *arguments):
        shapes.append(tuple(next(iter_tensors(reference.inputs)).shape))
        return outputs_of(reference, *arguments)

    monkeypatch.setattr(ReferenceOutputs, "outputs_of", watched)
    export_model.export_run(run, "pt2", tmp_path / "model.pt2")
    assert set(shapes) == {(3, 256), (1, 256), (3, 255), (2, 384), (1, 512), (3, 1)}


def check_file(monkeypatch, change, *, as_tree=False):
    """Return the notes on a file that gives `change(tokens, logits)` of a model with a large vocabulary."""
    model, tokens = torch.nn.Embedding(5000, 1100), torch.arange(900).view(3, 300)

    def call(network, inputs):
        return network(*iter_tensors(inputs))

    def run(reference):
        return [change(*iter_tensors(reference.inputs), *reference.outputs_of(model, call))]

    file = export_formats.ExportFormat(lambda *_: "", lambda *_: (run, []))
    monkeypatch.setitem(export_formats.EXPORT_FORMATS, "pt2", file)
    reference = ReferenceOutputs(model, (tokens,) if as_tree else tokens, call, in_turn=True)
    axes = DynamicAxes(frozenset({(0, 2)}), frozenset({(1, 300)}))
    network = export_formats.ExportableModel(model, tokens[:2], {}, (), {}, reference, is_plain=True, axes=axes)
    return export_check.write_most_dynamic(network, "pt2", None).notes


@pytest.mark.parametrize("as_tree", [False, True])
def test_a_file_that_mixes_samples_at_late_positions_is_refused(monkeypatch, as_tree):
    def mix(_, logits):
        return torch.cat([logits[:, :299], logits[:, 299:].roll(1, 0)], 1)

    assert check_file(monkeypatch, lambda _, logits: logits, as_tree=as_tree) == []
    with pytest.raises(RunError, match="gives other outputs"):
        check_file(monkeypatch, mix, as_tree=as_tree)


@pytest.mark.parametrize("length", [299, 450])
def test_a_file_that_mixes_samples_of_another_length_takes_only_its_own(monkeypatch, length):
    (note,) = check_file(monkeypatch, lambda tokens, logits: logits.flip(0) if tokens.shape[1] == length else logits)
    assert "takes only inputs of the sizes" in note


def test_one_wrong_logit_of_the_last_test_sample_is_refused(monkeypatch):
    last = ReferenceOutputs(torch.nn.Embedding(5000, 1), torch.zeros(2, 300).long()).inputs[-1]

    def change(tokens, logits):
        logits[(tokens == last).all(1), -1, 1] += 1
        return logits

    with pytest.raises(RunError, match="gives other outputs"):
        check_file(monkeypatch, change)


def test_a_file_that_takes_no_single_sample_gets_a_note(monkeypatch):
    (note,) = check_file(monkeypatch, lambda _, logits: logits.squeeze(0))
    assert "(1, 300)" in note


def test_a_model_that_takes_pairs_is_compared_on_all_samples_at_once():
    model = torch.nn.Embedding(9, 2)
    reference = ReferenceOutputs(
        model, torch.zeros(3, 300).long(), lambda net, x: net(x.view(-1, 2, 300)), in_turn=True
    )
    assert reference.inputs.shape == (6, 300)
    assert reference.matches(model, original=model)


def test_a_folder_with_a_wrong_attention_window_is_not_written(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "long_mistral.py").write_text(MISTRAL)
    run, write_configs = train(tmp_path, {"name": "long_mistral:build"}), export_weights.write_configs
    export_model.export_run(run, "safetensors", tmp_path / "right" / "model.safetensors")
    assert (tmp_path / "right" / "config.json").exists()

    def widen(model, folder):
        write_configs(model, folder)
        path = folder / "config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"sliding_window": 128}))

    monkeypatch.setattr(export_weights, "write_configs", widen)
    export_model.export_run(run, "safetensors", tmp_path / "wrong" / "model.safetensors")
    assert not (tmp_path / "wrong" / "config.json").exists()
