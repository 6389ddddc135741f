"""Conversion of a ``state_dict`` to and from what safetensors can store: named dense tensors and text metadata."""

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.torch_utils.state_tree import flatten_state, unflatten_state

NESTED_METADATA_KEY: Final = "structlearn.nested"
"""Name of the metadata that describes complex and sparse tensors and extra state, as a checkpoint's skeleton does."""
_MIN_REUSED_BYTES: Final = 1 << 20


def to_flat_state(state: Mapping[str, Any]) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the tensors and the metadata for a `state_dict`. Unsupported values are split into dense parts."""
    nested = {name: value for name, value in state.items() if not _is_supported(value)}
    skeleton, parts = flatten_state(nested)
    tensors = {name: value for name, value in state.items() if name not in nested} | parts
    storages = set()
    for name, tensor in tensors.items():
        storage = tensor.untyped_storage()
        if storage.data_ptr() in storages or not tensor.is_contiguous() or tensor.is_conj():  # safetensors needs a copy
            tensors[name] = tensor.detach().clone(memory_format=torch.contiguous_format)
        storages.add(storage.data_ptr())
    return tensors, {NESTED_METADATA_KEY: json.dumps({"skeleton": skeleton, "parts": list(parts)})} if nested else {}


def save_safetensors(path: Path, tensors: dict[str, Tensor], metadata: dict[str, str]) -> None:
    """Write a file without building it in memory, and fsync it. Raises OSError."""
    from safetensors import SafetensorError
    from safetensors.torch import save_file

    path.touch()
    mode = path.stat().st_mode
    try:
        save_file(tensors, path, metadata)
    except SafetensorError as error:
        raise OSError(str(error)) from error
    path.chmod(mode)  # safetensors may ignore the umask
    with path.open("rb") as file:
        os.fsync(file.fileno())


def read_safetensors(path: Path | str, into: Mapping[str, Any] | None = None) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the `state_dict` in a file, as :func:`to_flat_state` was given it, and the file's metadata.

    Args:
        path: the file.
        into: the state that was written to it. Its large tensors are overwritten and returned, which saves memory.
    """
    from safetensors import safe_open

    tensors = {}
    with safe_open(path, "pt") as file:
        metadata = file.metadata() or {}
        for name in file.keys():  # noqa: SIM118 - not a dict
            own: Any = None if into is None else into.get(name)
            if not _is_supported(own) or own.nbytes < _MIN_REUSED_BYTES:
                tensors[name] = file.get_tensor(name)
            else:
                with safe_open(path, "pt") as again:  # what was read stays mapped while a file is open
                    tensors[name] = own.copy_(again.get_tensor(name))
    if NESTED_METADATA_KEY not in metadata:
        return tensors, metadata
    about = json.loads(metadata[NESTED_METADATA_KEY])
    plain = {name: tensor for name, tensor in tensors.items() if name not in about["parts"]}
    return plain | unflatten_state(about["skeleton"], tensors), metadata


def _is_supported(value: Any) -> bool:
    """Return whether the installed safetensors can store a value directly; newer versions support complex64."""
    from safetensors.torch import save

    if not isinstance(value, Tensor) or value.layout != torch.strided:
        return False
    if value.is_complex():
        try:
            save({"trial": value.new_zeros(1)})
        except KeyError, ValueError:
            return False
    return True
