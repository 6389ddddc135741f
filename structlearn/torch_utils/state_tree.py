"""Conversion of a nested state (from ``state_dict``) to a JSON skeleton and named tensors, and back.

Only plain values are restored: dicts, lists, tuples, numbers, text, None and tensors. Nothing is ever unpickled,
so a checkpoint from a stranger cannot run code. Complex and sparse tensors are stored as their real, dense parts.

### Tensor files

Each `.h5` file has its tensors under `/tensors`, contiguous and uncompressed. `/skeleton` has the bytes of a JSON text,
which describes the nested state:

| node | meaning |
|---|---|
| `{"dict": [[key, node], ...]}`, `{"list": [...]}`, `{"tuple": [...]}` | containers |
| `{"value": ...}` | a number, a string, a Boolean or null |
| `{"tensor": "network/parameters/head.weight"}` | a tensor, by its path |
| `{"complex": node}` | a real tensor whose last axis has the size 2 |
| `{"sparse": node}` | a list of the layout, the shape, whether it is coalesced, and the index and value tensors |

In paths, an integer key is `#0`. The characters `%`, `/`, `#` and NUL are `%25`, `%2F`, `%23` and `%00`. bfloat16 is
stored bit for bit as int16, and bool and float8 as uint8. The manifest has the real `dtype`.
"""

from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final

import torch

METADATA_ENTRY: Final = "_metadata"
"""The entry of a state dict that describes a model. neuraloperator puts its constructor's arguments there."""
_PLAIN_TYPES: Final = frozenset({type(None), bool, int, float, str})
_SPARSE_PARTS: Final = {
    "sparse_coo": ("_indices", "_values"),
    "sparse_csr": ("crow_indices", "col_indices", "values"),
    "sparse_bsr": ("crow_indices", "col_indices", "values"),
    "sparse_csc": ("ccol_indices", "row_indices", "values"),
    "sparse_bsc": ("ccol_indices", "row_indices", "values"),
}
"""Methods that return the parts of a sparse tensor, by its layout."""


def flatten_state(state: Any) -> tuple[Any, dict[str, torch.Tensor]]:
    """Split a nested state into its skeleton (JSON) and its tensors by path (``model/0.weight``).

    A model's description that cannot be stored is left out (:func:`without_unstorable_metadata`).

    Raises:
        TypeError: the state holds something that a checkpoint cannot hold; names its path.
    """
    tensors: dict[str, torch.Tensor] = {}
    return _build_skeleton(state, (), tensors), tensors


def without_unstorable_metadata(state: dict[Any, Any]) -> dict[Any, Any]:
    """Return a state dict without its `METADATA_ENTRY` if that holds a function or the like; otherwise itself."""
    if METADATA_ENTRY in state:
        try:
            flatten_state(state[METADATA_ENTRY])
        except TypeError:
            return {key: value for key, value in state.items() if key != METADATA_ENTRY}
    return state


def _build_skeleton(value: Any, path: tuple[str, ...], tensors: dict[str, torch.Tensor]) -> Any:
    """Return the skeleton of a value, and add its tensors to `tensors`."""
    if type(value) in _PLAIN_TYPES:
        return {"value": value}
    if isinstance(value, torch.Tensor):
        return _tensor_skeleton(value.detach() if value.requires_grad else value, path, tensors)
    if isinstance(value, dict):
        value = without_unstorable_metadata(value)
        for key in value:
            if type(key) not in {str, int}:
                raise TypeError(f"state {'/'.join(path)}: a key is {key!r}, but keys are text or integers")
        return {
            "dict": [[key, _build_skeleton(inner, (*path, _escape_key(key)), tensors)] for key, inner in value.items()]
        }
    if isinstance(value, list | tuple):
        kind = "list" if isinstance(value, list) else "tuple"
        if _PLAIN_TYPES.issuperset(map(type, value)):
            return {kind: [{"value": inner} for inner in value]}
        return {kind: [_build_skeleton(inner, (*path, str(index)), tensors) for index, inner in enumerate(value)]}
    raise TypeError(f"state {'/'.join(path)}: {type(value).__name__} cannot be written to a checkpoint")


def _tensor_skeleton(tensor: torch.Tensor, path: tuple[str, ...], tensors: dict[str, torch.Tensor]) -> Any:
    if tensor.layout != torch.strided:
        layout = str(tensor.layout).removeprefix("torch.")
        if layout not in _SPARSE_PARTS:
            raise TypeError(f"state {'/'.join(path)}: a {layout} tensor cannot be written to a checkpoint")
        parts = [getattr(tensor, part)() for part in _SPARSE_PARTS[layout]]
        coalesced = tensor.is_sparse and tensor.is_coalesced()
        return {"sparse": _build_skeleton([layout, list(tensor.shape), coalesced, parts], path, tensors)}
    if tensor.is_complex():
        return {"complex": _tensor_skeleton(torch.view_as_real(tensor.resolve_conj()), path, tensors)}
    name = "/".join(path) or "value"
    tensors[name] = tensor.resolve_neg() if tensor.is_neg() else tensor
    return {"tensor": name}


def view_key(tensor: torch.Tensor) -> Hashable:
    """Return what is equal for dense tensors that are the same view of the same memory."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def unflatten_state(skeleton: Any, tensors: dict[str, torch.Tensor]) -> Any:
    """Rebuild a nested state from its skeleton and tensors. Raises ValueError if they do not fit."""
    return _build_state(skeleton, tensors.get)


def _build_state(skeleton: Any, read: Callable[[str], torch.Tensor | None]) -> Any:
    if not isinstance(skeleton, dict) or len(skeleton) != 1:
        raise ValueError(f"not a skeleton: {str(skeleton)[:60]}")
    ((kind, content),) = skeleton.items()
    match kind:
        case "tensor":
            tensor = read(content)
            if tensor is None:
                raise ValueError(f"tensor {content} is missing")
            return tensor
        case "complex":
            return torch.view_as_complex(_build_state(content, read))
        case "sparse":
            return _build_sparse_tensor(*_build_state(content, read))
        case "dict":
            return {key: _build_state(inner, read) for key, inner in content}
        case "list" | "tuple":
            return (list if kind == "list" else tuple)(_build_state(inner, read) for inner in content)
        case "value":
            return content
    raise ValueError(f"not a skeleton: unknown kind {kind!r}")


class LazyState(Mapping[Any, Any]):
    """A saved dict that holds no tensors: each lookup reads its value again. Dicts within it are lazy too."""

    def __init__(self, skeleton: Any, read: Callable[[str], torch.Tensor]) -> None:
        self._nodes, self._read = dict(skeleton["dict"]), read

    def __getitem__(self, key: Any) -> Any:
        node = self._nodes[key]
        return LazyState(node, self._read) if "dict" in node else _build_state(node, self._read)

    def __contains__(self, key: object) -> bool:
        return key in self._nodes

    def __iter__(self) -> Iterator[Any]:
        return iter(self._nodes)

    def __len__(self) -> int:
        return len(self._nodes)


def materialize(state: Any, lazy: Collection[str] = (), path: str = "") -> Any:
    """Return a state in which each :class:`LazyState` has been read into a dict, except at the paths `lazy`."""
    if not isinstance(state, Mapping) or path.removesuffix("/") in lazy:
        return state
    return {key: materialize(value, lazy, f"{path}{key}/") for key, value in state.items()}


def _build_sparse_tensor(layout: str, shape: list[int], coalesced: bool, parts: list[Any]) -> torch.Tensor:
    """Build a sparse tensor. Its indices are checked, because torch would read out of bounds for wrong ones."""
    if layout not in _SPARSE_PARTS:
        raise ValueError(f"not a skeleton: unknown layout {layout!r}")
    if layout == "sparse_coo":
        return torch.sparse_coo_tensor(parts[0], parts[1], shape, check_invariants=True, is_coalesced=coalesced)
    return torch.sparse_compressed_tensor(
        parts[0], parts[1], parts[2], shape, layout=getattr(torch, layout), check_invariants=True
    )


@lru_cache(maxsize=4096)
def _escape_key(key: str | int) -> str:
    """Escape a key as an HDF5 path component: no slash or NUL, not empty or only dots, and 1 differs from "1"."""
    if isinstance(key, int):
        return f"#{key}"
    escaped = key.replace("%", "%25").replace("/", "%2F").replace("#", "%23").replace("\0", "%00")
    return escaped if escaped.strip(".") else escaped.replace(".", "%2E") or "%"
