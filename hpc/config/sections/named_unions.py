"""Unions of sections from which the key ``name`` selects one, and helpers to inspect them."""

from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from types import MappingProxyType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

from pydantic import Discriminator, Tag

from structlearn import methods
from structlearn.methods.facts import MethodFacts
from structlearn.methods.method import Method

CUSTOM_TAG: Final = "custom"
"""Tag of the section for a custom function or class, whose name contains a colon."""


# Sections are pydantic's unions, chosen by `name`. Rejected: jsonargparse. With a dozen methods it lists the complaints
# of all alternatives about one wrong key; pydantic names the key.
def name_discriminator(
    default: str, families: Mapping[str, str] = MappingProxyType({}), *, custom: bool = False
) -> Discriminator:
    """Return a discriminator that reads ``name``.

    Args:
        default: the name to use if it is omitted.
        families: for sections that serve several names, the tag of each name.
        custom: whether a custom function or class is allowed: a name with a colon then gets CUSTOM_TAG.
    """

    def choose(value: Any) -> str:
        name = value.get("name", default) if isinstance(value, dict) else getattr(value, "name", value)
        if not isinstance(name, str):
            return repr(name)
        return CUSTOM_TAG if custom and ":" in name else families.get(name, name)

    return Discriminator(choose)


def name_to_section(value: Any) -> Any:
    """Let a name stand for a section that has no other key."""
    return {"name": str(value)} if isinstance(value, str) else value


def method_union(key: str, default: str = "", *others: type[MethodFacts], custom: type[Method] | None = None) -> Any:
    """Return the union of all methods that belong to a configuration key.

    Args:
        key: the key, as declared by the methods in :mod:`structlearn.methods`.
        default: the name to use if it is omitted.
        *others: additional sections.
        custom: the section for a custom class, whose name contains a colon.
    """
    known = [each for each in vars(methods).values() if isinstance(each, type) and issubclass(each, Method)]
    found = [each for each in known if each.key == key]
    tagged = tuple(Annotated[each, Tag(each.name)] for each in (*others, *found))
    if custom is not None:
        tagged += (Annotated[custom, Tag(CUSTOM_TAG)],)
    return Annotated[Union[tagged], name_discriminator(default, custom=custom is not None)]  # noqa: UP007  made when this is run


def union_members(hint: Any) -> Iterator[tuple[str | None, Any]]:
    """Yield the types inside unions and annotations, each with its tag."""
    arguments = get_args(hint)
    if hint is None or not arguments:
        yield None, hint
    elif hasattr(hint, "__metadata__"):
        tag = next((item.tag for item in hint.__metadata__ if isinstance(item, Tag)), None)
        for inner_tag, inner in union_members(hint.__origin__):
            yield inner_tag or tag, inner
    elif get_origin(hint) is Literal or get_origin(hint) in {tuple, dict, list}:
        yield None, hint
    else:
        for argument in arguments:
            yield from union_members(argument)


def tagged_members(hint: Any) -> Iterator[tuple[str, Any]]:
    """Yield (tag, type) for the tagged members of a union."""
    return ((tag, kind) for tag, kind in union_members(hint) if tag is not None)


def section_types(hint: Any) -> list[Any]:
    """Return the section types that a key accepts."""
    return [kind for _, kind in union_members(hint) if is_dataclass(kind)]


def section_names(hint: Any) -> Iterator[str]:
    """Yield every value of ``name`` that the sections of a union allow."""
    for kind in section_types(hint):
        name = field_types(kind).get("name")
        yield from get_args(name) if get_origin(name) is Literal else ()


@cache
def field_types(kind: Any) -> Mapping[str, Any]:
    """Return the annotated type of each key of a section. It is cached: a sweep asks for it in every run."""
    hints = get_type_hints(kind, include_extras=True)
    return {field.name: hints[field.name] for field in fields(kind)}
