"""Conversion of a nested state (from ``state_dict``) to a JSON skeleton and named tensors, and back.

Only plain values are restored: dicts, lists, tuples, numbers, text, None and tensors. Nothing is ever unpickled,
so a checkpoint from a stranger cannot run code.
"""

from functools import lru_cache
from typing import Any, Final

import torch

_PLAIN: Final = frozenset({type(None), bool, int, float, str})


def flatten(state: Any) -> tuple[Any, dict[str, torch.Tensor]]:
    """Split a nested state into its skeleton (JSON) and its tensors by path (``model/0.weight``).

    Raises:
        TypeError: the state holds something that a checkpoint cannot hold; names its path.
    """
    tensors: dict[str, torch.Tensor] = {}

    def walk(value: Any, path: tuple[str, ...]) -> Any:
        if type(value) in _PLAIN:
            return {"value": value}
        if isinstance(value, torch.Tensor):
            name = "/".join(path) or "value"
            tensors[name] = value.detach() if value.requires_grad else value
            return {"tensor": name}
        if isinstance(value, dict):
            for key in value:
                if type(key) not in {str, int}:
                    raise TypeError(f"state {'/'.join(path)}: a key is {key!r}, but keys are text or integers")
            return {"dict": [[key, walk(inner, (*path, _word(key)))] for key, inner in value.items()]}
        if isinstance(value, list | tuple):
            kind = "list" if isinstance(value, list) else "tuple"
            if _PLAIN.issuperset(map(type, value)):
                return {kind: [{"value": inner} for inner in value]}
            return {kind: [walk(inner, (*path, str(place))) for place, inner in enumerate(value)]}
        raise TypeError(f"state {'/'.join(path)}: {type(value).__name__} cannot be written to a checkpoint")

    return walk(state, ()), tensors


def unflatten(skeleton: Any, tensors: dict[str, torch.Tensor]) -> Any:
    """Rebuild a nested state from its skeleton and tensors. Raises ValueError if they do not fit."""
    if not isinstance(skeleton, dict) or len(skeleton) != 1:
        raise ValueError(f"not a skeleton: {str(skeleton)[:60]}")
    ((kind, content),) = skeleton.items()
    match kind:
        case "tensor":
            if content not in tensors:
                raise ValueError(f"tensor {content} is missing")
            return tensors[content]
        case "dict":
            return {key: unflatten(inner, tensors) for key, inner in content}
        case "list":
            return [unflatten(inner, tensors) for inner in content]
        case "tuple":
            return tuple(unflatten(inner, tensors) for inner in content)
        case "value":
            return content
    raise ValueError(f"not a skeleton: unknown kind {kind!r}")


@lru_cache(maxsize=4096)
def _word(key: str | int) -> str:
    """Return a key as one part of an HDF5 path: no slash, no NUL, not empty, not a dot alone, no clash of 1 and "1"."""
    if isinstance(key, int):
        return f"#{key}"
    word = key.replace("%", "%25").replace("/", "%2F").replace("#", "%23").replace("\0", "%00")
    return word if word.strip(".") else word.replace(".", "%2E") or "%"
