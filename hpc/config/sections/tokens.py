"""The key ``tokens``: a run's length as a number of tokens, or as a multiple of the model's parameters."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, Final

from pydantic import BeforeValidator, Discriminator, Field, Tag
from pydantic_core import PydanticCustomError

from structlearn.methods.options import Count, Positive, section

_MAX_TOKENS: Final = 10**18
"""Counts of tokens and steps must fit into the record's 64-bit integers."""
_MAX_PER_PARAMETER: Final = 10**6


@section
class TokensPerParameter:
    """A length that follows the size of the model."""

    per_parameter: Annotated[Positive, Field(le=_MAX_PER_PARAMETER)]
    """Training tokens for each parameter; Hoffmann et al. 2022 found about 20 to be compute-optimal. All parameters of
    the model count as it is built, before any pruning: also embeddings and frozen ones, and shared ones once."""


def _to_whole_number(value: Any) -> Any:
    """Return 2e9 as an integer, so that all spellings of a number give a run the same identity."""
    if isinstance(value, str):
        with suppress(ValueError):
            value = float(value)
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if not isinstance(value, int):
        raise PydanticCustomError("tokens", "give a whole number, such as 2e9, or a section: {per_parameter: 20}")
    return value


Tokens = Annotated[
    Annotated[Count, Field(le=_MAX_TOKENS), BeforeValidator(_to_whole_number), Tag("number")]
    | Annotated[TokensPerParameter, Tag("section")],
    Discriminator(lambda value: "section" if isinstance(value, Mapping | TokensPerParameter) else "number"),
]
