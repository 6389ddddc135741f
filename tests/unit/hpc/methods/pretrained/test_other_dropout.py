"""The weights of a built-in model load whatever its `dropout`."""

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import structlearn
from structlearn import models
from structlearn.hpc.config.loading import validate_config
from structlearn.hpc.methods.pretrained.load_weights import load_matching_layers
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.export_model import export_run
from structlearn.models.layer_matching import LayerMatching
from structlearn.rebuild.block_deletion import delete_removed_blocks
from structlearn.structure import Plan, Structure

BOTH_WAYS = pytest.mark.parametrize(("saved", "new"), [(0.0, 0.1), (0.1, 0.0)], ids=["added", "removed"])
TOKEN_MODELS = {"lstm", "gpt", "llama"}
HIDDEN = {"mlp": "widths", "cnn": "hidden", "alexnet": "hidden", "vgg11": "hidden"}
MLP = {"name": "mlp", "widths": [16, 16, 16, 16]}
SGD = {"name": "sgd", "lr": 0.1}


def mlp(widths, **options):
    return models.build("mlp", (6,), 3, widths=widths, **options).eval()


def train(run_dir, keys):
    assert run_rank(validate_config(keys | {"run_dir": str(run_dir)}), StopRequest(), progress="none") == 0


def load(model, tensors):
    warnings = []
    _, fresh = load_matching_layers(model, "run", (tensors, tensors), "mlp", 3, warn=warnings.append)
    return fresh, warnings


@pytest.mark.parametrize("name", models.MODELS)
def test_each_tensor_of_each_model_finds_its_place(name):
    options = {HIDDEN[name]: [8, 8, 8]} if name in HIDDEN else {}
    with torch.device("meta"):
        shape = (8,) if name in TOKEN_MODELS else (3, 32, 32)
        pair = [models.build(name, shape, 10, dropout=dropout, **options) for dropout in (0.0, 0.1)]
    for saved, new in (pair, reversed(pair)):
        state = saved.state_dict()
        assert list(LayerMatching(new, state).rename(state)) == list(new.state_dict())


@BOTH_WAYS
@pytest.mark.parametrize("norm", ["none", "batch", "layer"])
def test_the_loaded_model_has_the_same_outputs(norm, saved, new):
    source, model, x = (
        mlp([8] * 5, norm=norm, dropout=saved),
        mlp([8] * 5, norm=norm, dropout=new),
        torch.randn(4, 6),
    )
    for parameter in source.parameters():
        nn.init.normal_(parameter)
    assert load(model, source.state_dict()) == ([], [])
    assert torch.equal(model(x), source(x))


def test_further_saved_layers_are_refused_by_their_own_names():
    with pytest.raises(ConfigError, match=r"features\.7\.weight"):
        load(mlp([8] * 3, dropout=0.1), mlp([8] * 4).state_dict())


def test_the_layers_of_another_class_keep_their_names():
    source = mlp([8] * 3)
    model = nn.ModuleDict(mlp([8] * 3, dropout=0.1).named_children())
    assert LayerMatching(model, source.state_dict()).name("features.3.weight") == "features.3.weight"


@pytest.mark.parametrize(("layer", "shape"), [("features.4", ()), ("features.4", (8,)), ("features.5", (8, 8))])
def test_a_tensor_with_other_axes_leaves_its_layer_new(layer, shape):
    model = mlp([8, 8], norm="layer")
    tensors = model.state_dict() | {f"{layer}.weight": torch.ones(shape)}
    assert load(model, tensors)[0] == [layer]


def test_other_widths_are_still_refused():
    with pytest.raises(ConfigError, match=r"features.4 \(9, here 8\)"):
        load(mlp([8, 8], dropout=0.1), mlp([8, 9]).state_dict())


RUNS = {
    "batch": {"model": MLP | {"norm": "batch"}},
    "budget": {"model": MLP | {"norm": "layer"}, "pruning": {"name": "budget", "parameters": 0.5}},
    "scala": {"model": MLP, "pruning": {"name": "scala"}},
    "alrao": {"model": MLP, "optimizer": {"name": "alrao", "heads": 2}},
    "cnn": {"model": {"name": "cnn", "channels": [4, 4], "hidden": [8, 8]}, "pruning": {"name": "scala"}},
    "wideresnet": {
        "model": {"name": "wideresnet28_10", "width": 0.025},
        "pruning": {"name": "budget", "parameters": 0.3, "units": ["channels", "blocks"]},
    },
}


@BOTH_WAYS
@pytest.mark.parametrize("name", RUNS)
def test_a_run_starts_from_a_run_or_its_export(name, saved, new, tmp_path):
    common = {"data": {"name": "digits", "train_size": 200}, "epochs": 2, "optimizer": SGD}
    first, file, x = tmp_path / "first", tmp_path / "first.safetensors", torch.randn(4, 1, 8, 8)
    model = RUNS[name]["model"]
    train(first, common | RUNS[name] | {"model": model | {"dropout": saved}})
    export_run(first, "safetensors", file)
    source = structlearn.load(first)
    expected = (source.best().eval() if name == "alrao" else source)(x)
    for given in (first, file):
        second = tmp_path / f"from-{given.name}"
        section = model | {"dropout": new, "weights": str(given), "freeze": ["features.*"]}  # fixed statistics
        train(second, common | {"model": section, "optimizer": SGD | {"lr": 0.0}, "epochs": 1})
        torch.testing.assert_close(structlearn.load(second)(x), expected, rtol=1e-3, atol=1e-4)


PRUNED = {
    "mlp": ((6,), {"widths": [8, 8, 8], "norm": "batch"}),
    "wideresnet28_10": ((3, 8, 8), {"width": 0.025}),
    "resnet18": ((3, 8, 8), {"width": 0.0625}),
    "vit": ((3, 8, 8), {"width": 0.25}),
}


@BOTH_WAYS
@pytest.mark.parametrize("name", PRUNED)
def test_a_pruned_folder_loads(name, saved, new, tmp_path):
    shape, options = PRUNED[name]
    source, model = (models.build(name, shape, 3, dropout=dropout, **options).eval() for dropout in (saved, new))
    x, dropouts = torch.randn(2, *shape), [layer for layer in model.features if isinstance(layer, nn.Dropout)]
    structure = Structure(source, x, ("channels", "blocks"))
    if name == "mlp":
        plan = Plan(dict.fromkeys(structure.widths, (0, 2, 5)))
    else:
        plan = Plan(dict.fromkeys(list(structure.blocks.values())[-1].sets, ()))
    structure.apply(structure.with_whole_blocks(plan))
    delete_removed_blocks(source, x)
    structlearn.save_pruned(source, tmp_path)
    assert torch.equal(structlearn.load_pruned(tmp_path, model)(x), source(x))
    assert [layer for layer in model.features if isinstance(layer, nn.Dropout)] == dropouts


@BOTH_WAYS
def test_a_file_with_a_pruned_state_dict_loads(saved, new, tmp_path):
    source, x = mlp([8, 8, 8], dropout=saved), torch.randn(2, 6)
    structure = Structure(source, x)
    structure.apply(Plan(dict.fromkeys(structure.widths, (0, 2, 5))))
    save_file(source.state_dict(), tmp_path / "state.safetensors")
    loaded = structlearn.load_pruned(tmp_path / "state.safetensors", mlp([8, 8, 8], dropout=new), example=x)
    assert torch.equal(loaded(x), source(x))
