"""``export --format transformers``: a folder that ``from_pretrained`` loads, or else an error."""

import json
from pathlib import Path
from typing import Any, Final

from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from structlearn.hpc.files.safetensors_state import save_safetensors, to_flat_state
from structlearn.hpc.methods.final_model import FinishedRun
from structlearn.hpc.methods.pretrained.load_weights import METADATA_KEY, RECONFIGURED_KEY
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.hpc.trained.causal_lm_conversion import convert_causal_lm, is_llama_or_gpt
from structlearn.hpc.trained.export_check import root_cause
from structlearn.hpc.trained.export_formats import ExportableModel
from structlearn.hpc.trained.export_weights import WrittenWeights, with_random_reference, write_stock
from structlearn.hpc.trained.peft_models import ADAPTER_CONFIG_FILE
from structlearn.hpc.trained.transformers_folder import (
    CONFIG_FILE,
    STOCK_FILE,
    has_foreign_config,
    presents_as_transformer,
    unwrap_transformer,
)
from structlearn.rebuild.transformers_models import building_quietly, dtype_key
from structlearn.tasks.batch_tree import iter_tensors
from structlearn.torch_utils.backend_precision import full_precision

_COMPARED_TOKENS: Final = 64
"""Length of the sequences whose logits are compared. With 1,024 of GPT-2's tokens, each copy would take 2.5 GB."""


def check_out_folder(folder: Path) -> None:
    """Raise ConfigError if an export into a folder would replace anything but an earlier export, or meet an adapter."""
    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"--out: {folder} is a file, but --format transformers writes a folder; give another name")
    in_the_way = [ADAPTER_CONFIG_FILE]
    if not _holds_export(folder):
        in_the_way += [CONFIG_FILE, STOCK_FILE]
    for name in in_the_way:
        if path_exists(folder / name):
            raise ConfigError(f"--out: {folder} has a {name} that is not from such an export; give another folder")


def _holds_export(folder: Path) -> bool:
    try:
        with safe_open(folder / STOCK_FILE, "pt") as file:
            return METADATA_KEY in (file.metadata() or {}) and not has_foreign_config(folder)
    except OSError, SafetensorError:
        return False


def with_short_example(finished: FinishedRun) -> FinishedRun:
    """Return the run of a `llama` or `gpt` with an example whose logits take little memory, and any other as it is."""
    if is_llama_or_gpt(finished.model) and finished.batch is None:
        return finished._replace(example=finished.example[:, :_COMPARED_TOKENS])
    return finished


def write_transformers(network: ExportableModel, staged: Path, out: Path) -> WrittenWeights:
    """Write a model as `write_weights` does. Raises RunError unless ``from_pretrained`` then gives its outputs."""
    try:
        with full_precision():
            if not presents_as_transformer(network.model):
                return _write_causal_lm(network, staged, out.parent)
            if network.uncallable:
                network = with_random_reference(network)
            inner = unwrap_transformer(network.model, network.reference)
            return write_stock(network._replace(model=inner), staged, out.parent)
    except ValueError as error:
        raise RunError(f"transformers cannot express this model: {error}; take --format pt2 or onnx") from error


def _write_causal_lm(network: ExportableModel, staged: Path, folder: Path) -> WrittenWeights:
    """Write a `llama` or `gpt`, load it as a user would, and compare. Raises ValueError."""
    if not network.is_plain:
        raise ValueError("the layers that the run's methods have added cannot be folded into its weights")
    if not is_llama_or_gpt(network.model):
        raise ValueError(f"it is {network.metadata['model']}, and neither llama, gpt nor a model of transformers")
    if network.uncallable:
        raise RunError(network.uncallable)
    shape = network.metadata["data"]["input_shape"] or next(iter_tensors(network.example)).shape
    converted = convert_causal_lm(network.model, length=shape[-1])
    tensors, _ = to_flat_state(converted.weights)
    metadata = {"format": "pt", METADATA_KEY: json.dumps(network.metadata), RECONFIGURED_KEY: "true"}
    save_safetensors(staged, tensors, metadata)
    loaded = _configure_and_load(converted.config, staged.parent)
    reference = network.reference
    difference = reference.error(reference.outputs_of(loaded, _logits))
    if difference > reference.tolerance:
        raise ValueError(f"as {type(loaded).__name__}, its logits differ by {difference:.2g} of the largest one")
    loaded.name_or_path = ""  # it came with no tokenizer
    note = f"AutoModelForCausalLM.from_pretrained loads the folder {folder}; use the tokenizer of the training data"
    return WrittenWeights(loaded, [*converted.notes, note], is_folder=True)


def _configure_and_load(options: dict[str, Any], folder: Path) -> Any:
    """Write the configuration beside the weights, and load both. Raises ValueError unless they fit each other."""
    from transformers import AutoConfig, AutoModelForCausalLM

    options = {dtype_key() if key == "dtype" else key: value for key, value in options.items()}
    try:
        with building_quietly():
            # The run knows no special tokens. With the class's defaults, `generate` would stop at an ordinary one.
            AutoConfig.for_model(**options, bos_token_id=None, eos_token_id=None).save_pretrained(folder)
            loaded, report = AutoModelForCausalLM.from_pretrained(
                folder, output_loading_info=True, **{dtype_key(): "auto"}
            )
    except OSError:
        raise
    except Exception as error:  # the checks of configurations have no common class
        raise ValueError(f"loading it fails ({root_cause(error)})") from error
    unmatched = sorted({*report["missing_keys"], *report["unexpected_keys"]})
    if unmatched:
        raise ValueError(f"it differs from {type(loaded).__name__} in the tensor {unmatched[0]}")
    return loaded


def _logits(model: nn.Module, inputs: Any) -> Tensor:
    logits: Tensor = model(*iter_tensors(inputs)).logits
    return logits
