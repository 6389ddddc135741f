"""Exports of transformers and peft load as their message says, with the trained outputs, classes and tokenizer."""

import json
from pathlib import Path

import numpy as np
import peft
import pytest
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer

import structlearn
from structlearn.hpc.files import safetensors_state
from structlearn.hpc.files.checkpoints import mapped_tensors
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from tests.support.with_sgd import resolve_with_sgd

HERE = "adapted_models"
REVIEWS = {"name": "trained_tasks:reviews", "collate": "pad", "batch_size": 8}
TEXTS = {"name": "tasks:texts", "collate": "tasks:pad", "batch_size": 12}
THREE = {"name": f"{HERE}:three_classes", "collate": "pad", "batch_size": 8}
GPT = {"name": f"{HERE}:adapted", "base": "gpt"}
BERT = {"name": f"{HERE}:adapted", "base": "bert"}
AUTO = "transformers:AutoModelFor{}Classification.from_pretrained"
RESIZED = {"pretrained_model_name_or_path": "bert", "ignore_mismatched_sizes": True}
RUNS = {
    "plain": (REVIEWS, {"name": f"{HERE}:classifier"}),
    "bare": (REVIEWS, {"name": f"{HERE}:classifier", "folder": "bare"}),
    "more tokens": (REVIEWS, {"name": f"{HERE}:classifier", "tokens": 13}),
    "new head": (THREE, {"name": f"{HERE}:classifier", "head": 3}),
    "resized": (THREE, {"name": AUTO.format("Sequence"), **RESIZED}),
    "tagger": (THREE | {"tokens": True}, {"name": AUTO.format("Token"), **RESIZED}),
    "forwarding": (REVIEWS, {"name": f"{HERE}:Forwarding"}),
    "scaling": (REVIEWS, {"name": f"{HERE}:Forwarding", "scale": 2.0}),
    "lora": (TEXTS, GPT | {"method": "LoraConfig", "fan_in_fan_out": True}),
    "ia3": (TEXTS, GPT | {"method": "IA3Config", "fan_in_fan_out": True}),
    "injected": (TEXTS, GPT | {"method": "injected", "fan_in_fan_out": True}),
    "prompt": (TEXTS, GPT | {"method": "PromptTuningConfig", "num_virtual_tokens": 2}),
    "prefix": (TEXTS, GPT | {"method": "PrefixTuningConfig", "num_virtual_tokens": 2}),
    "lora head": (REVIEWS, {"name": f"{HERE}:lora_classifier"}),
    "dora": (REVIEWS, BERT | {"method": "LoraConfig", "use_dora": True}),
    "prompt head": (REVIEWS, BERT | {"method": "PromptTuningConfig", "num_virtual_tokens": 2}),
    "mlp": ({"name": "digits", "train_size": 64}, {"name": f"{HERE}:adapted_mlp"}),
}
INPUTS = {"input_ids": torch.tensor([[2, 7, 9, 5, 3]]), "attention_mask": torch.ones(1, 5, dtype=torch.int64)}


@pytest.fixture(scope="module", autouse=True)
def _in_a_folder(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(Path(__file__).parents[3] / "support")
        patch.chdir(tmp_path_factory.mktemp("runs"))
        patch.setattr(mapped_tensors, "MIN_BYTES", 256)  # so that these matrices count as large
        patch.setattr(safetensors_state, "_MIN_REUSED_BYTES", 256)
        __import__(HERE).save_bases()
        yield


def train(run, data, model, lr=0.03):
    if not run.exists():
        keys = {"epochs": 1, "answer": "last", "optimizer": {"name": "adamw", "lr": lr}, "data": data, "model": model}
        assert run_rank(resolve_with_sgd(keys | {"run_dir": str(run)}), StopRequest()) == 0
    return run


def trained(name):
    return train(Path("runs", name), *RUNS[name])


def export(name, out):
    return "\n".join(export_run(trained(name), out.suffix[1:], out).notes)


@torch.no_grad()
def assert_is_trained(model, name):
    expected = load_finished_run(trained(name)).model(**INPUTS)
    torch.testing.assert_close(model(**INPUTS).logits, getattr(expected, "logits", expected), atol=1e-4, rtol=1e-4)


def assert_has_tokenizer(folder):
    assert AutoTokenizer.from_pretrained(folder)("a f")["input_ids"] == [2, 5, 10, 3]


@pytest.mark.parametrize("name", ["plain", "forwarding", "lora head", "dora"])
def test_a_classifier_has_its_tokenizer_and_the_classes_of_its_data(name, tmp_path):
    assert "BertForSequenceClassification.from_pretrained loads" in export(name, tmp_path / "model.safetensors")
    model = AutoModelForSequenceClassification.from_pretrained(tmp_path)
    assert_is_trained(model, name)
    assert (model.config.id2label, model.config.label2id) == ({0: "bad", 1: "good"}, {"bad": 0, "good": 1})
    assert_has_tokenizer(tmp_path)


@pytest.mark.parametrize(("name", "head"), [("new head", "Sequence"), ("resized", "Sequence"), ("tagger", "Token")])
def test_another_number_of_classes_is_in_the_configuration(name, head, tmp_path):
    export(name, tmp_path / "model.safetensors")
    model = getattr(transformers, f"AutoModelFor{head}Classification").from_pretrained(tmp_path)
    assert model.config.id2label == {0: "low", 1: "middle", 2: "high"}
    assert_is_trained(model, name)


@pytest.mark.parametrize("name", ["lora", "ia3", "injected"])
def test_adapters_are_merged_into_a_model_of_transformers(name, tmp_path):
    assert "GPT2LMHeadModel.from_pretrained loads" in export(name, tmp_path / "model.safetensors")
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    assert_is_trained(model, name)
    assert not torch.allclose(model(**INPUTS).logits, AutoModelForCausalLM.from_pretrained("gpt")(**INPUTS).logits)
    assert model.generation_config.max_new_tokens == 7
    assert_has_tokenizer(tmp_path)


def test_an_edited_generation_config_is_kept_unless_it_is_that_of_another_kind_of_model(tmp_path):
    export("lora", tmp_path / "model.safetensors")
    transformers.GenerationConfig(max_new_tokens=3).save_pretrained(tmp_path)
    assert "keeps its own generation_config.json" in export("lora", tmp_path / "model.safetensors")
    assert transformers.GenerationConfig.from_pretrained(tmp_path).max_new_tokens == 3
    transformers.T5Config().save_pretrained(tmp_path)
    export("lora", tmp_path / "model.safetensors")
    assert transformers.GenerationConfig.from_pretrained(tmp_path).max_new_tokens == 7


@pytest.mark.parametrize(
    ("name", "file"), [("lora", "adapter_model"), ("prompt", "model"), ("prefix", "adapter_model")]
)
def test_an_adapter_loads_by_peft_from_any_working_directory(name, file, tmp_path, monkeypatch):
    assert "peft.AutoPeftModelForCausalLM.from_pretrained loads" in export(name, tmp_path / f"{file}.safetensors")
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        model = peft.AutoPeftModelForCausalLM.from_pretrained(".")
    assert_is_trained(model, name)
    assert_has_tokenizer(tmp_path)
    assert not (tmp_path / "adapter_base").exists()


@pytest.mark.parametrize("name", ["lora head", "prompt head"])
def test_an_adapter_gets_its_base_if_the_original_has_other_classes(name, tmp_path):
    assert "peft.PeftModel.from_pretrained(base" in export(name, tmp_path / "adapter_model.safetensors")
    base = AutoModelForSequenceClassification.from_pretrained(tmp_path / "adapter_base")
    model = peft.PeftModel.from_pretrained(base, tmp_path)
    assert_is_trained(model, name)
    assert model.config.id2label == {0: "bad", 1: "good"}


def test_an_adapter_of_any_module_loads_by_peft(tmp_path):
    assert "your Sequential with the weights in" in export("mlp", tmp_path / "adapter_model.safetensors")
    base, images = __import__(HERE).adapted_mlp().unload(), torch.randn(3, 1, 8, 8)
    base.load_state_dict(load_file(tmp_path / "adapter_base" / "model.safetensors"))
    model = peft.PeftModel.from_pretrained(base, tmp_path)
    torch.testing.assert_close(model(images), load_finished_run(trained("mlp")).model(images))


def test_an_adapter_and_a_merged_model_never_share_a_folder(tmp_path):
    export("lora", tmp_path / "merged" / "model.safetensors")
    with pytest.raises(RunError, match="would add the adapter"):
        export("lora", tmp_path / "merged" / "adapter_model.safetensors")
    export("lora", tmp_path / "adapter_model.safetensors")
    assert "not for from_pretrained: it would add the adapter" in export("plain", tmp_path / "model.safetensors")


def test_a_wrapper_that_changes_the_outputs_gets_no_promise_and_keeps_its_names(tmp_path):
    notes = export("scaling", tmp_path / "model.safetensors")
    assert "from_pretrained loads" not in notes
    assert "alone gives other outputs" in notes
    assert not (tmp_path / "config.json").exists()
    __import__(HERE).Forwarding().load_state_dict(load_file(tmp_path / "model.safetensors"))


@pytest.mark.parametrize("name", ["forwarding", "lora head"])
def test_a_run_starts_from_the_unwrapped_export_of_its_model(name, tmp_path):
    export(name, out := tmp_path / "model.safetensors")
    data, model = RUNS[name]
    again = load_finished_run(train(tmp_path / "again", data, model | {"weights": str(out)}, lr=1e-12)).model
    outputs = [one(**INPUTS) for one in (again, load_finished_run(trained(name)).model)]
    torch.testing.assert_close(*(getattr(one, "logits", one) for one in outputs), atol=1e-4, rtol=1e-4)


def test_the_tokenizer_of_an_earlier_export_is_replaced_but_never_the_users(tmp_path):
    out = tmp_path / "model.safetensors"
    assert "the model has 13 tokens, and this tokenizer 11" in export("more tokens", out)
    assert "none was found in bare" in export("bare", out)
    assert not list(tmp_path.glob("tokenizer*"))
    export("plain", out)
    own = AutoTokenizer.from_pretrained(tmp_path)
    own.add_tokens(["mine"])
    own.save_pretrained(tmp_path)
    assert "has another tokenizer than that of bert, and keeps it" in export("plain", out)
    assert AutoTokenizer.from_pretrained(tmp_path).tokenize("mine") == ["mine"]


def test_a_tokenizer_beside_the_users_function_keeps_its_added_tokens(tmp_path, monkeypatch):
    tokenizer = AutoTokenizer.from_pretrained("bert")
    tokenizer.add_tokens(["one", "two"])
    monkeypatch.setattr(__import__(HERE), "tokenizer", tokenizer, raising=False)
    assert "13 tokens" not in export("more tokens", tmp_path / "model.safetensors")
    assert AutoTokenizer.from_pretrained(tmp_path)("two")["input_ids"] == [2, 12, 3]


@pytest.mark.usefixtures("onnx_registry_once")
def test_an_onnx_file_of_an_adapted_model_has_its_classes_and_its_tokenizer_beside_it(tmp_path):
    export("lora head", tmp_path / "model.onnx")
    session = pytest.importorskip("onnxruntime").InferenceSession(tmp_path / "model.onnx")
    (logits,) = session.run(None, {name: tensor.numpy() for name, tensor in INPUTS.items()})
    expected = load_finished_run(trained("lora head")).model(**INPUTS).logits.detach()
    np.testing.assert_allclose(logits, expected, atol=1e-4)
    assert json.loads(session.get_modelmeta().custom_metadata_map["structlearn"])["data"]["labels"] == ["bad", "good"]
    assert_has_tokenizer(tmp_path / "model.onnx.preprocessor")


def test_an_image_processor_prepares_images_as_the_run_did(tmp_path):
    for index in range(24):
        folder = tmp_path / "photos" / ["dark", "bright"][index % 2]
        folder.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (20, 20), (index + 200 * (index % 2), 3 * index, 90)).save(folder / f"{index}.png")
    data = {"name": "images", "root": str(tmp_path / "photos"), "size": 16, "batch_size": 4}
    run = train(tmp_path / "run", data, {"name": AUTO.format("Image"), "pretrained_model_name_or_path": "resnet"})
    notes = export_run(run, "safetensors", tmp_path / "out" / "model.safetensors").notes
    assert "with the run's image size and normalization" in notes[-1]
    image = tmp_path / "photos" / "bright" / "1.png"
    found = transformers.pipeline("image-classification", str(tmp_path / "out"))(str(image))
    expected = structlearn.predict(run, image.parent, probabilities=True)["probabilities"][0]
    assert {one["label"]: one["score"] for one in found} == pytest.approx(
        {"bright": expected[0], "dark": expected[1]}, abs=1e-4
    )


def test_save_pruned_has_the_tokenizer_and_promises_only_what_loads(tmp_path, caplog):
    build = __import__(HERE).classifier
    assert structlearn.save_pruned(build(), tmp_path / "stock")
    assert_has_tokenizer(tmp_path / "stock")
    model = build(head=3)
    assert not structlearn.save_pruned(model, tmp_path / "head")
    assert "structlearn.load_pruned(folder, model)" in caplog.text
    loaded = structlearn.load_pruned(tmp_path / "head", build(head=3))
    torch.testing.assert_close(loaded(**INPUTS).logits, model(**INPUTS).logits)


@pytest.mark.device_ci
@pytest.mark.gpu
@pytest.mark.parametrize("name", ["plain", "lora head"])
def test_a_model_downloads_no_kernels_on_a_gpu(name, monkeypatch):
    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    model = load_finished_run(trained(name), plain=False).model
    assert not any(getattr(module, "use_kernels", False) for module in model.modules())
