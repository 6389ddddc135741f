"""Convert objects to and from the JSON of a sweep's files.

A stored field is annotated with its key, as in `epochs: Annotated[int, "epochs"]`, so its name is no part of a format.
It may hold another such object, or a list of them.
"""

from collections.abc import Callable, Mapping
from functools import cache
from typing import Annotated, Any, get_args, get_origin, get_type_hints


def to_json(stored: object) -> dict[str, Any]:
    """Return an object's stored fields by their keys."""
    kind: Any = type(stored)
    values = {}
    for name, key, inner in _list_fields(kind):
        value = getattr(stored, name)
        if inner:
            value = list(map(to_json, value)) if isinstance(value, list) else to_json(value)
        values[key] = value
    return values


def from_json[StoredT](kind: Callable[..., StoredT], values: Mapping[str, Any], **fields: Any) -> StoredT:
    """Return an object with these `fields` and the stored ones. Raises TypeError if a required key is missing."""
    for name, key, inner in _list_fields(kind):
        if key not in values:
            continue
        value = values[key]
        if inner and isinstance(value, list):
            value = [from_json(inner, item) for item in value]
        elif inner:
            value = from_json(inner, value)
        fields[name] = value
    return kind(**fields)


@cache
def _list_fields(kind: Any) -> list[tuple[str, str, Any]]:
    """Return the name and the key of each stored field, and the stored class that it holds, if any."""
    found = []
    for name, hint in get_type_hints(kind, include_extras=True).items():
        if get_origin(hint) is Annotated:
            held, key = get_args(hint)
            classes = (part for part in (held, *get_args(held)) if isinstance(part, type) and _list_fields(part))
            found.append((name, key, next(classes, None)))
    return found
