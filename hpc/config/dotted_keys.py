"""Address the nested keys of a configuration by dotted names such as ``optimizer.lr``."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, NamedTuple

from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG


def flatten_keys(values: Mapping[str, Any], *, into_lists: bool = False) -> dict[str, Any]:
    """Flatten nested mappings to ``{"data.name": "digits", ...}``. Empty mappings stay single values.

    So do lists, except that ``into_lists`` flattens lists of sections to keys such as ``penalties.0.name``.
    """
    return dict(iter_dotted_items(values, "", into_lists=into_lists))


def iter_dotted_items(
    values: Mapping[str, Any],
    prefix: str = "",
    *,
    into_lists: bool = False,
    is_leaf: Callable[[Any], object] = lambda _: False,
) -> Iterator[tuple[str, Any]]:
    """Yield the items of :func:`flatten_keys`, including repeated keys. Mappings that satisfy `is_leaf` stay whole."""
    for key, value in values.items():
        inner = value
        if into_lists and isinstance(value, list | tuple) and any(isinstance(each, Mapping) for each in value):
            inner = {str(index): each for index, each in enumerate(value)}
        if isinstance(inner, Mapping) and inner and not is_leaf(inner):
            yield from iter_dotted_items(inner, f"{prefix}{key}.", into_lists=into_lists, is_leaf=is_leaf)
        else:
            yield f"{prefix}{key}", value


def replace_dotted_key(section: Any, key: str, value: Any) -> Any:
    """Return a copy of a configuration or section with another value for a dotted key. A number indexes a list."""
    name, _, rest = key.partition(".")
    if isinstance(section, tuple):
        index = int(name)
        return (*section[:index], replace_dotted_key(section[index], rest, value), *section[index + 1 :])
    return replace(section, **{name: replace_dotted_key(getattr(section, name), rest, value) if rest else value})


class FoundSection(NamedTuple):
    """A section and its position in a configuration.

    Attributes:
        section: the section.
        prefix: what precedes its keys, such as ``penalties.0.``; empty for the configuration itself.
        path: its dotted key without list indices, such as ``penalties``.
        choice: its name, or that of the section around it; CUSTOM_TAG for custom code; empty if there is none.
    """

    section: Any
    prefix: str = ""
    path: str = ""
    choice: str = ""

    def path_of(self, field: str) -> str:
        """Return the dotted key of one of its fields, without list indices."""
        return f"{self.path}.{field}" if self.path else field

    def child(self, field: str, section: Any, index: int | None = None) -> FoundSection:
        """Return a section that is the value of one of its fields, or an element of that value."""
        name = getattr(section, "name", None) or self.choice
        prefix = f"{self.prefix}{field}." if index is None else f"{self.prefix}{field}.{index}."
        return FoundSection(section, prefix, self.path_of(field), CUSTOM_TAG if ":" in name else name)


def iter_sections(config: Any) -> Iterator[FoundSection]:
    """Yield a configuration and all sections in it, at any depth."""
    pending = [FoundSection(config)]
    while pending:
        yield (found := pending.pop(0))
        for field in fields(found.section):
            value = getattr(found.section, field.name)
            for index, each in enumerate(value) if isinstance(value, tuple) else [(None, value)]:
                if is_dataclass(each):
                    pending.append(found.child(field.name, each, index))
