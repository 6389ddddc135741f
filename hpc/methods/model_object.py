"""A model that is given as an object: its file in the run's folder, and the function that builds it for the run.

A named function returns the same initial model whenever it is called. Resuming and loading rely on that: what a method
does to a model depends on which weights are frozen, and on whether they look trained. So the file keeps the object's
first tensors, and the object of a later call only supplies the code.
"""

import json
import re
import zlib
from collections.abc import Callable
from pathlib import Path

from torch import Tensor, nn

from structlearn.hpc.files.safetensors_state import read_safetensors, to_flat_state
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import MODEL_OBJECT_FILE
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.task.given_modules import copy_given_module
from structlearn.rebuild.layer_description import build_layers, describe_layers, named_tensors
from structlearn.rebuild.module_copy import copy_module
from structlearn.structure.surgery import deep_copy
from structlearn.torch_utils.fsdp_modules import is_under_fsdp
from structlearn.torch_utils.restore_state import restore_modes
from structlearn.training.wrappers import unwrap_model


def check_model_object(model: object) -> nn.Module:
    """Return a model without its wrappers. Raises ConfigError if a run cannot copy it."""
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model: got {type(model).__name__}; give an ordinary torch.nn.Module, such as Net()")
    if any(map(nn.parameter.is_lazy, model.parameters())):
        raise ConfigError("model: its lazy layers have no weights yet; call it on a batch first")
    if is_under_fsdp(model):
        raise ConfigError("model: fully_shard has split it; leave that out, and give compute.shard")
    return unwrap_model(model)


def architecture_checksum(model: nn.Module) -> str:
    """Return a checksum of a model's layers and of which parameters it trains, but not of their values."""
    layers = re.sub(r"0x[0-9a-f]+", "", repr(model))  # without the addresses of functions
    parameters = [(name, tuple(tensor.shape), tensor.requires_grad) for name, tensor in model.named_parameters()]
    return f"{zlib.crc32(f'{layers}{parameters}'.encode()):08x}"


def save_model_object(model: nn.Module, run_dir: Path, *, will_be_pruned: bool) -> None:
    """Write a model's tensors and modes into a run's folder, with its layers if they can be described."""
    from safetensors.torch import save

    about: dict[str, object] = {
        "requires_grad": {name: tensor.requires_grad for name, tensor in model.named_parameters()},
        "eval": [name for name, module in model.named_modules() if not module.training],
    }
    try:  # on a copy, because tracing calls the model
        about["layers"] = describe_layers(deep_copy(model, model), will_be_pruned=will_be_pruned)
    except ValueError as error:
        about["needs_code"] = str(error)
    final = deep_copy(model, model)  # under structlearn.optimizer, the model itself may hold the training weights
    tensors, metadata = to_flat_state({name: tensor.cpu() for name, tensor in named_tensors(final).items()})
    write_atomically(run_dir / MODEL_OBJECT_FILE, save(tensors, metadata | {"model": json.dumps(about)}))


def model_builder(run_dir: Path, model: nn.Module | None) -> Callable[..., nn.Module]:
    """Return the function that builds a run's initial model: as a copy of `model`, or else from its description."""
    path = run_dir.absolute() / MODEL_OBJECT_FILE
    shapes = {} if model is None else {name: tensor.shape for name, tensor in model.named_parameters()}
    template = None if model is None else _copy_without_weights(model)

    def model_object(architecture: str = "") -> nn.Module:  # noqa: ARG001
        from safetensors import SafetensorError

        try:
            stored, metadata = read_safetensors(path)
            about = json.loads(metadata["model"])
            tensors = {name: tensor.clone() for name, tensor in stored.items()}  # not views of the file
            for name, requires_grad in about["requires_grad"].items():
                tensors[name] = nn.Parameter(tensors[name], requires_grad)
            if template is None and "layers" in about:
                return build_layers(about["layers"], tensors)
        except (OSError, SafetensorError, KeyError, TypeError, ValueError) as error:
            raise RunError(f"{path} cannot be read ({error}); restore it, or train in a new run_dir") from None
        if template is None:
            raise needs_model_error(run_dir, about["needs_code"])
        expected = {name: tensors[name].shape for name in about["requires_grad"]}
        if differing := shapes.items() ^ expected.items():
            raise needs_model_error(run_dir, f"the given one differs in {min(differing)[0]}")
        replacements = {id(old): tensors[name] for name, old in named_tensors(template).items() if name in tensors}
        built = copy_module(template, replacements)
        restore_modes({module: name not in about["eval"] for name, module in built.named_modules()})
        return built

    return model_object


def needs_model_error(run_dir: Path, reason: str) -> ConfigError:
    """Return the error for a model that cannot be built without the user's class."""
    return ConfigError(
        f"{run_dir}: its model was given as an object, and cannot be built again ({reason}); in Python, give a new "
        f"one like that which training began with: structlearn.load({str(run_dir)!r}, model=Net()). After that, "
        f"evaluate and predict work in that process, and torch.export takes the result"
    )


def _copy_without_weights(model: nn.Module) -> nn.Module:
    """Return a copy whose parameters take no memory: it is kept as long as the process lives."""
    replacements: dict[int, Tensor] = {}
    for tensor in named_tensors(model).values():
        if isinstance(tensor, nn.Parameter):
            replacements[id(tensor)] = nn.Parameter(tensor.detach().to("meta"), requires_grad=False)
        else:
            replacements[id(tensor)] = tensor.detach().to("cpu", copy=True)
    return copy_given_module("model", model, replacements)
