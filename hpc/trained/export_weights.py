"""The safetensors export of a model of transformers or peft: a folder that they load, wherever there can be one."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from shutil import rmtree
from typing import Any, NamedTuple

from safetensors.torch import load_file
from torch import nn

from structlearn.folding.output_equivalence import ReferenceOutputs
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.hpc.trained.disk_weights import move_to_disk
from structlearn.hpc.trained.export_check import write_checked
from structlearn.hpc.trained.export_formats import ExportableModel, layer_widths, write_safetensors
from structlearn.hpc.trained.export_inputs import select_outputs
from structlearn.hpc.trained.peft_models import ADAPTER_CONFIG_FILE, ADAPTER_FILE, is_peft_model, write_adapter
from structlearn.hpc.trained.pruned_folder import load_pruned
from structlearn.hpc.trained.transformers_folder import (
    CONFIG_FILE,
    GENERATION_FILE,
    STOCK_FILE,
    check_loaded,
    has_foreign_config,
    holds_other_kind,
    load_like,
    presents_as_transformer,
    unwrap_transformer,
    write_configs,
)
from structlearn.rebuild.stock_model import stock_model
from structlearn.rebuild.transformers_models import (
    building_quietly,
    inner_transformers,
    is_transformers_model,
    random_inputs,
)
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.example_inputs import KeywordArguments


class WrittenWeights(NamedTuple):
    """What :func:`write_weights` has written."""

    model: nn.Module
    """The model in the files: unwrapped, merged and without its removed blocks, where it had to be."""
    notes: list[str]
    is_folder: bool = False
    """Whether the files are loaded as a folder, and not one by one."""


def write_weights(network: ExportableModel, staged: Path, out: Path) -> WrittenWeights:
    """Write a model's weights, with the files that transformers or peft need if the name is one that they look for.

    A note says how to load the model only after it was loaded so, and has given the trained model's outputs.

    Args:
        network: the model.
        staged: the file to write, in an empty folder.
        out: where the caller will move it, together with the other files of that folder.
    """
    model, notes = network.model, []
    is_peft, is_transformer = is_peft_model(model), presents_as_transformer(model)
    with full_precision():
        if is_transformer and network.uncallable:
            network = with_random_reference(network)
        if is_peft and out.name == ADAPTER_FILE:
            try:
                return WrittenWeights(model, [_write_adapter(network, staged.parent, out.parent)], is_folder=True)
            except ValueError as error:
                raise RunError(f"{out} is not written, because {error}; give --out FOLDER/{STOCK_FILE}") from error
        if out.name == STOCK_FILE and is_transformer:
            try:
                network = network._replace(model=unwrap_transformer(model, network.reference))
                return write_stock(network, staged, out.parent)
            except ValueError as error:
                notes.append(f"the file is not for from_pretrained: {error}")
        elif is_transformer:
            notes.append(f"from_pretrained looks only for FOLDER/{STOCK_FILE}; give that as --out")
        if is_peft and out.name == STOCK_FILE:
            _empty(staged.parent)
            with suppress(ValueError):  # the file alone still has all weights
                note = _write_adapter(network._replace(model=model), staged.parent, out.parent)
                write_checked(network._replace(model=model), "safetensors", staged)
                return WrittenWeights(model, [*notes, note], is_folder=True)
        _empty(staged.parent)
        write_checked(network, "safetensors", staged)
        if is_transformers_model(network.model) and was_cut(network.model):
            with suppress(ValueError):
                check_loaded(load_pruned(staged), network.model, network.reference)
                note = f"load the model with structlearn.load_pruned({str(out)!r})"
                return WrittenWeights(network.model, [note, *notes], is_folder=out.name == STOCK_FILE)
    return WrittenWeights(network.model, notes)


def _empty(folder: Path) -> None:
    rmtree(folder)
    folder.mkdir()


def with_random_reference(network: ExportableModel) -> ExportableModel:
    """Compare outputs for random inputs if the run has never called the whole model; if that fails, the weights."""
    with suppress(Exception):  # a forward pass may raise any error
        inputs = random_inputs(inner_transformers(network.model)[0])
        reference = ReferenceOutputs(network.model, inputs, lambda model, given: select_outputs(model(**given)))
        return network._replace(reference=reference)
    return network


def write_stock(network: ExportableModel, staged: Path, folder: Path) -> WrittenWeights:
    """Write a model of transformers for its ``from_pretrained``. Raises ValueError if that would not load it."""
    if has_foreign_config(folder):
        raise ValueError(f"{folder / CONFIG_FILE} is no configuration of transformers, and is kept")
    if (folder / ADAPTER_CONFIG_FILE).exists():
        raise ValueError(f"it would add the adapter that {folder} holds; give another folder")
    signature, model = network.signature, network.model
    example = network.example if signature is None else (*signature.positional, KeywordArguments(signature.keywords))
    stock = stock_model(model, example)
    is_same = stock is model or _have_same_state(model, stock)
    check_loaded(
        _write_folder(network._replace(is_reconfigured=not is_same), stock, staged.parent), model, network.reference
    )
    notes = [f"{type(stock).__name__}.from_pretrained loads the folder {folder}"]
    if path_exists(folder / GENERATION_FILE) and not holds_other_kind(folder, stock):  # the user may have edited it
        staged.with_name(GENERATION_FILE).unlink(missing_ok=True)
        notes.append(f"{folder} keeps its own {GENERATION_FILE}")
    return WrittenWeights(stock, notes, is_folder=True)


def _have_same_state(model: nn.Module, other: nn.Module) -> bool:
    before, after = model.state_dict(), other.state_dict()
    return before.keys() == after.keys() and all(tensor.equal(after[name]) for name, tensor in before.items())


def _write_folder(network: ExportableModel, model: Any, folder: Path) -> nn.Module:
    """Write a model and its configurations into a folder, and return it as it is loaded from there."""
    folder.mkdir(exist_ok=True)
    metadata = network.metadata | {"widths": layer_widths(model)}
    write_safetensors(network._replace(model=model, metadata=metadata), folder / STOCK_FILE)
    if is_transformers_model(model):
        write_configs(model, folder)
        move_to_disk(model)
        return load_like(model, folder)
    model.load_state_dict(load_file(folder / STOCK_FILE))
    plain: nn.Module = model
    return plain


def _write_adapter(network: ExportableModel, staging: Path, folder: Path) -> str:
    """Write the adapter of a `PeftModel`, and return how it is loaded. Raises ValueError."""
    if (folder / CONFIG_FILE).exists() and not has_foreign_config(folder):
        raise ValueError(f"transformers would add the adapter to the model that {folder} holds; give another folder")
    check = partial(check_loaded, model=network.model, reference=network.reference)
    with building_quietly():
        return write_adapter(network.model, staging, folder, partial(_write_folder, network), check)
