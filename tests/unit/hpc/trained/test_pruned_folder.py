"""save_pruned and load_pruned, and stock from_pretrained on what they and a run's export write."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import tiny_transformers
import torch
from devices import DEVICE, rng_state
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from tiny_transformers import FAMILIES, SIZES, TEXT, TEXT_SIZES, TOKENS, Layer, count, logits, stack
from torch import nn

import structlearn
from structlearn import load_pruned, methods, save_pruned
from structlearn.budget.shapes import Shapes
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.pretrained.load_weights import read_pretrained
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.hpc.trained.pruned_folder import PRUNED_FILE, PRUNED_KEY
from structlearn.structure import Plan, Structure
from structlearn.structure.residual_blocks import is_removed
from structlearn.tasks.batch_tree import map_tensors
from tests.support.with_sgd import resolve_with_sgd

pytestmark = pytest.mark.placed

transformers = pytest.importorskip("transformers")
GROUPED = TEXT_SIZES | {"num_key_value_heads": 2}
STACK = {"layers": 2, "attention_heads": 4, "ffn_dim": 128}
OTHERS = {
    "distilbert": (
        "DistilBertForSequenceClassification",
        {"dim": 32, "n_layers": 3, "n_heads": 4, "hidden_dim": 128, "vocab_size": 50},
        TEXT,
    ),
    "qwen": ("Qwen2ForCausalLM", GROUPED, TEXT),
    "gemma": (
        "Gemma3ForCausalLM",
        GROUPED | {"head_dim": 8, "sliding_window": 4, "layer_types": ["sliding_attention"] * 2 + ["full_attention"]},
        TEXT,
    ),
    "dinov2": ("Dinov2ForImageClassification", SIZES | {"image_size": 16, "patch_size": 8}, FAMILIES["vit"][2]),
    "whisper": (
        "WhisperForConditionalGeneration",
        {"vocab_size": 50, "d_model": 32, "num_mel_bins": 5, "max_source_positions": 6, "pad_token_id": 0}
        | {f"{side}_{key}": value for side in ("encoder", "decoder") for key, value in STACK.items()},
        {"input_features": torch.linspace(-1, 1, 120).view(2, 5, 12), "decoder_input_ids": TOKENS},
    ),
}


def on_device(example):
    return map_tensors(lambda tensor: tensor.to(DEVICE), example)


def transformer(name):
    model, example = tiny_transformers.transformer(name)
    return model, on_device(example)


def build(name):
    if name not in OTHERS:
        return transformer(name)
    torch.manual_seed(0)
    class_name, sizes, example = OTHERS[name]
    kind = getattr(transformers, class_name)
    return kind(kind.config_class(**sizes)).eval(), on_device(example)


def pruned(name, *, uniform=True):
    """Half of the width and of the heads, fewer hidden units, and a block less."""
    model, example = build(name)
    structure = Structure(model, example)
    structure.protected = frozenset()  # as under a tight budget: DINOv2's mask token would keep the width whole
    shapes, names = Shapes(structure, uniform=True), list(structure.widths)
    keep = {names[index]: structure.widths[names[index]] // 2 for link in shapes.links for index in link}
    keep |= {key: 48 for key, width in keep.items() if width == 64 and name not in {"swin", "dinov2"}}
    if not uniform:
        keep[next(key for key, width in keep.items() if width == 48)] = 40
    keep |= {names[index]: 0 for block in shapes.blocks[:1] for index in block}
    structure.apply(Plan({key: tuple(range(width)) for key, width in keep.items()}))
    return model, example


def generated(model, *, cache):
    options = {"max_new_tokens": 3, "min_new_tokens": 3, "output_logits": True, "return_dict_in_generate": True}
    start = {"decoder_start_token_id": 0} if model.config.is_encoder_decoder else {}
    return model.generate(TOKENS, attention_mask=TEXT["attention_mask"].flip(1), use_cache=cache, **options, **start)


def assert_same_outputs(loaded, model, example, **tolerance):
    torch.testing.assert_close(logits(loaded.to(DEVICE), example), logits(model, example), **tolerance)
    if isinstance(model, transformers.PreTrainedModel) and model.can_generate() and "input_ids" in example:
        torch.testing.assert_close(generated(loaded, cache=True).logits, generated(model, cache=False).logits)


@pytest.mark.parametrize("name", ["bert", "gpt2", "llama", "one key", "t5", "vit", "swin", *OTHERS])
def test_a_uniform_model_loads_by_from_pretrained(name, tmp_path):
    model, example = pruned(name)
    before, random = {key: each.clone() for key, each in model.state_dict().items()}, rng_state()
    assert save_pruned(model, tmp_path)
    assert all(map(torch.equal, random, rng_state(), strict=True))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    loaded = type(model).from_pretrained(tmp_path)
    assert count(loaded) <= count(model) < count(build(name)[0]) / 2
    assert all(each.numel() for each in loaded.parameters())
    assert_same_outputs(loaded, model, example)
    assert type(load_pruned(tmp_path)) is type(model)


@pytest.mark.parametrize("name", ["bert", "gpt2", "llama", "t5"])
def test_other_shapes_load_by_our_function_only(name, tmp_path, caplog):
    model, example = pruned(name, uniform=False)
    assert not save_pruned(model, tmp_path)
    assert "its layers differ" in caplog.text
    with pytest.raises(OSError, match=r"model\.safetensors|config\.json"):
        type(model).from_pretrained(tmp_path)
    for source in (None, type(model), build(name)[0]):
        loaded = load_pruned(tmp_path, source)
        assert count(loaded) == count(model)  # so tied weights are tied
        # With this flag, transformers 4 fails to generate.
        assert not loaded.can_generate() or not loaded.generation_config.to_dict().get("_from_model_config")
        assert_same_outputs(loaded, model, example, rtol=0, atol=0)


@pytest.mark.parametrize(("name", "is_stock"), [("llama", True), ("t5", False)])
def test_bfloat16_is_kept_and_gets_no_rounded_scales(name, is_stock, tmp_path):
    model, example = pruned(name)
    assert save_pruned(model.bfloat16(), tmp_path) is is_stock
    loaded = load_pruned(tmp_path)
    assert loaded.dtype == torch.bfloat16
    torch.testing.assert_close(logits(loaded.to(DEVICE), example), logits(model, example), rtol=0, atol=0.01 * is_stock)


def test_a_constant_that_depends_on_the_layers_number_is_noticed(tmp_path, caplog):
    config = transformers.GPT2Config(**FAMILIES["gpt2"][1], scale_attn_by_inverse_layer_idx=True, initializer_range=0.3)
    structure = Structure(transformers.GPT2LMHeadModel(config), TEXT)
    structure.apply(structure.without_blocks(["transformer.h.1"]))
    assert not save_pruned(structure.model, tmp_path)
    assert "computes other outputs" in caplog.text
    assert structure.model.training


def test_generation_with_a_cache_survives_the_removal_of_all_blocks():
    windows = {"num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2}
    config = transformers.Gemma3TextConfig(**OTHERS["gemma"][1] | windows, initializer_range=0.3)
    structure = Structure(model := transformers.Gemma3ForCausalLM(config).eval(), TEXT)
    assert list(structure.blocks) == ["model.layers.2", "model.layers.3"]
    structure.apply(structure.without_blocks(structure.blocks))
    torch.testing.assert_close(generated(model, cache=True).logits, generated(model, cache=False).logits)


def convolutions():
    layers = [nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Conv2d(8, 8, 3, groups=8), nn.Conv2d(8, 8, 1)]
    return nn.Sequential(*layers, nn.GroupNorm(4, 8), nn.Conv2d(8, 2, 1)).eval(), torch.randn(2, 3, 6, 6)


@pytest.mark.parametrize("make", [lambda: transformer("plain"), lambda: transformer("torch"), convolutions])
def test_any_module_loads_and_can_be_saved_again(make, tmp_path):
    model, example = make()
    structure = Structure(model, example)
    structure.apply(Plan({name: tuple(range(1, width)) for name, width in structure.widths.items()}))
    structure.apply(structure.without_blocks(list(structure.blocks)[:1]))
    assert not save_pruned(model, tmp_path / "first")
    save_pruned(load_pruned(tmp_path / "first", lambda: make()[0]), tmp_path / "second")
    loaded = load_pruned(tmp_path / "second", make()[0])
    for found, expected in zip(loaded.modules(), model.modules(), strict=True):
        assert is_removed(found) or (type(found), found.extra_repr()) == (type(expected), expected.extra_repr())
    assert torch.equal(loaded(example), model(example))
    loaded.train()(example).sum().backward()


def trained_to(model, example, targets, **options):
    run = structlearn.prepare(model.train(), methods.budget(**options), example=example, steps=12)
    optimizer = run.optimizer(torch.optim.SGD, lr=0.01)
    for _ in range(12 * len(options.get("sizes", [1]))):
        optimizer.zero_grad()
        run.loss(logits(run.model, example), targets).backward()
        optimizer.step()
    return run


def test_an_export_has_no_empty_blocks_and_each_size_loads(tmp_path):
    def make():
        return nn.Sequential(stack(*[Layer() for _ in range(4)]), nn.Flatten())

    run = trained_to(make(), TOKENS, torch.arange(2), sizes=[0.5, 0.2], units=["channels", "blocks"])
    assert any(map(is_removed, run.model.modules()))
    for size in (0.5, 0.2):
        model = run.export_model(size)
        assert not any(map(is_removed, model.modules()))
        save_pruned(run if size == 0.2 else model, tmp_path, overwrite=True)
        assert torch.equal(load_pruned(tmp_path, make).to(DEVICE)(TOKENS), model.to(DEVICE)(TOKENS))


STOCK_ONLY = """
import sys
for name in [name for name in sys.modules if "structlearn" in name] + ["structlearn"]:
    sys.modules[name] = None
import json, torch, transformers
model = transformers.AutoModelForSequenceClassification.from_pretrained(sys.argv[1])
print(json.dumps(model(torch.tensor(json.loads(sys.argv[2]))).logits.tolist()))
"""


@pytest.mark.slow
def test_save_pretrained_of_an_export_loads_without_structlearn(tmp_path):
    run = trained_to(*build("bert"), torch.arange(2), flops=0.3, uniform=True)
    run.export_model().save_pretrained(tmp_path)
    command = [sys.executable, "-c", STOCK_ONLY, str(tmp_path), json.dumps(TOKENS.tolist())]
    printed = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True, cwd=tmp_path).stdout
    torch.testing.assert_close(torch.tensor(json.loads(printed)), run.model.eval()(TOKENS).logits)


def edit(folder, change):
    with safe_open(folder / PRUNED_FILE, "pt") as file:
        about = json.loads(file.metadata()[PRUNED_KEY])
    change(about)
    tensors = {name: each.clone() for name, each in load_file(folder / PRUNED_FILE).items()}
    save_file(tensors, folder / PRUNED_FILE, {PRUNED_KEY: json.dumps(about)})


@pytest.fixture(scope="module")
def plain():
    return pruned("plain")[0]


@pytest.mark.parametrize(
    ("other", "change", "message"),
    [
        (lambda: stack(Layer(), Layer()), None, "does not fit: it has .* which was not saved"),
        (lambda: stack(*[Layer(width=64) for _ in range(3)], width=64), None, r"\(50, 64\), not \(50, 32\)"),
        (lambda: stack(*[Layer(heads=8) for _ in range(3)]), None, "heads is 8, but was pruned from 4"),
        (None, lambda about: about["shape"]["attributes"].append(["1", ["how"], 4, 2]), "no integer 1.how"),
        (None, lambda about: about["shape"]["attributes"].append(["1", ["__class__", "x"], 4, 2]), "no integer"),
        (None, lambda about: about["shape"].update(entries={"": ["0", "1"]}), "it has no"),
        (None, lambda about: about["shape"].update(tied=3), "is damaged"),
        (None, lambda about: about.update(format=2), "has the format 2"),
    ],
)
def test_what_does_not_fit_is_refused_and_changes_nothing(plain, other, change, message, tmp_path):
    save_pruned(plain, tmp_path)
    if change is not None:
        edit(tmp_path, change)
    model = transformer("plain")[0] if other is None else other()
    before = repr(model), model(TOKENS)
    with pytest.raises(ValueError, match=message):
        load_pruned(tmp_path, model)
    assert repr(model) == before[0]
    assert torch.equal(model(TOKENS), before[1])


def test_a_file_chooses_only_among_the_models_of_transformers(tmp_path):
    save_pruned(pruned("bert", uniform=False)[0], tmp_path)
    edit(tmp_path, lambda about: about["config"].update(attn_implementation="unknown"))
    load_pruned(tmp_path)
    edit(tmp_path, lambda about: about.update({"class": "pipeline"}))
    with pytest.raises(ValueError, match="not a class of an installed transformers"):
        load_pruned(tmp_path)


def test_a_folder_keeps_what_it_has(plain, tmp_path):
    with pytest.raises(FileNotFoundError, match="give a folder of save_pruned"):
        load_pruned(tmp_path)
    (tmp_path / "tokenizer.json").write_text("{}")
    build("bert")[0].save_pretrained(tmp_path)
    with pytest.raises(FileExistsError, match=r"already has config\.json, model\.safetensors"):
        save_pruned(plain, tmp_path)
    save_pruned(plain, tmp_path, overwrite=True)
    assert {each.name for each in tmp_path.iterdir()} == {"tokenizer.json", PRUNED_FILE}
    with pytest.raises(ValueError, match="give that model as it was built"):
        load_pruned(tmp_path)
    (tmp_path / PRUNED_FILE).write_bytes((tmp_path / PRUNED_FILE).read_bytes()[:-9])
    with pytest.raises(ValueError, match="is damaged"):
        load_pruned(tmp_path, transformer("plain")[0])


@pytest.mark.device_ci
@pytest.mark.slow
@pytest.mark.parametrize("uniform", [True, False])
def test_a_pruned_run_exports_in_all_formats(uniform, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "support")
    run, out = tmp_path / "run", tmp_path / "small" / "model.safetensors"
    options = {"flops": 0.02, "uniform": True} if uniform else {"flops": 0.2, "units": ["channels", "heads"]}
    keys = {
        "data": {"name": "trained_tasks:reviews", "collate": "pad", "batch_size": 4},
        "model": {"name": "trained_tasks:deep_bert"},
        "pruning": {"name": "budget", **options},
        "optimizer": {"name": "sgd", "lr": 0.01},
    }
    run_rank(resolve_with_sgd(keys | {"epochs": 2, "run_dir": str(run)}), StopRequest())
    model, inputs = load_finished_run(run).model, {key: each.cpu() % 11 for key, each in TEXT.items()}
    expected, notes = model(**inputs).logits.detach(), export_run(run, "safetensors", out).notes
    assert out.with_name("config.json").exists() is uniform
    torch.testing.assert_close(load_pruned(out.parent)(**inputs).logits, expected)
    if uniform:
        assert any(map(is_removed, model.modules()))
        assert model.bert.encoder.layer[0].attention.self.query.weight.shape == (8, 8)
        torch.testing.assert_close(type(model).from_pretrained(out.parent)(**inputs).logits, expected)
        with pytest.raises(ConfigError, match="give the run's folder"):
            read_pretrained(str(out))
        export_run(run, "pt2", tmp_path / "small.pt2")
        torch.testing.assert_close(torch.export.load(tmp_path / "small.pt2").module()(**inputs), expected)
        export_run(run, "onnx", tmp_path / "small.onnx")
        session = pytest.importorskip("onnxruntime").InferenceSession(tmp_path / "small.onnx")
        found = session.run(None, {key: each.numpy() for key, each in inputs.items()})[0]
        torch.testing.assert_close(torch.from_numpy(found), expected)
    else:
        assert "structlearn.load_pruned" in notes[0]


def test_a_config_json_of_something_else_is_never_replaced_or_deleted(tmp_path):
    (tmp_path / "config.json").write_text('{"lr": 0.1}')
    for overwrite in (False, True):
        save_pruned(nn.Linear(2, 2), tmp_path, overwrite=overwrite)
    with pytest.raises(FileExistsError, match="no configuration of transformers"):
        save_pruned(build("bert")[0], tmp_path, overwrite=True)
    assert (tmp_path / "config.json").read_text() == '{"lr": 0.1}'


@pytest.mark.parametrize(
    ("key", "value", "message"), [("num_hidden_layers", 2001, "at most 2000"), ("vocab_size", 10**7, "far more than")]
)
def test_a_configuration_far_larger_than_the_weights_is_refused_before_it_takes_memory(key, value, message, tmp_path):
    save_pruned(build("bert")[0], tmp_path)
    path = tmp_path / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {key: value}))
    with pytest.raises(ValueError, match=message):
        load_pruned(tmp_path)
