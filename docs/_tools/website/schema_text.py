"""Read a JSON schema, and put its types into words."""

import json
from typing import Any

Schema = dict[str, Any]

_TYPE_WORDS = {"boolean": "`true`, `false`", "string": "text", "object": "mapping", "null": "`null`"}
_BOUND_SIGNS = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}


def subsections(root: Schema, spec: Schema) -> list[Schema]:
    """Return the sections that a key's value, or an item of it, can be. A plain value has none."""
    spec = spec["items"] if spec.get("type") == "array" and "items" in spec else spec
    if "$ref" in spec:
        return [root["$defs"][spec["$ref"].rpartition("/")[2]]]
    return [part for choice in (*spec.get("oneOf", ()), *spec.get("anyOf", ())) for part in subsections(root, choice)]


def choice_names(part: Schema) -> list[str]:
    """Return the fixed values of ``name`` that select a section."""
    name = part["properties"].get("name", {})
    return list(name.get("enum", [name["const"]] if "const" in name else []))


def describe_type(spec: Schema) -> str:
    """Return the allowed values as Markdown."""
    if choices := spec.get("anyOf") or spec.get("oneOf"):
        *others, last = dict.fromkeys(describe_type(choice) for choice in choices)
        return f"{', '.join(others)} or {last}" if others else last
    if "enum" in spec or "const" in spec:
        return ", ".join(f"`{show_value(value)}`" for value in spec.get("enum", [spec.get("const")]))
    if "type" not in spec:
        return "section" if "$ref" in spec else "any value"
    if spec["type"] != "array":
        bounds = " and ".join(f"{sign} {spec[bound]:g}" for bound, sign in _BOUND_SIGNS.items() if bound in spec)
        return _TYPE_WORDS.get(spec["type"], f"{spec['type']} {bounds}".strip())
    if spec.get("maxItems") == 0:
        return "empty list"
    items = describe_type(spec["prefixItems"][0] if "prefixItems" in spec else spec["items"])
    for noun in ("integer", "number", "section", "mapping"):
        items = items.replace(noun, f"{noun}s")
    return f"list of {len(spec['prefixItems'])} {items}" if "prefixItems" in spec else f"list of {items}"


def show_value(value: object) -> str:
    """Return a value as YAML has it."""
    return value if isinstance(value, str) and value else json.dumps(value)
