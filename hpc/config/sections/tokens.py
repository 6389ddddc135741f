"""The key ``tokens``: a run's length as a number of tokens, or as a multiple of the model's parameters."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any

from pydantic import BeforeValidator, Discriminator, Tag
from pydantic_core import PydanticCustomError

from structlearn.methods.options import Count, Positive, section


@section
class TokensPerParameter:
    """A length that follows the size of the model."""

    per_parameter: Positive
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
    Annotated[Count, BeforeValidator(_to_whole_number), Tag("number")] | Annotated[TokensPerParameter, Tag("section")],
    Discriminator(lambda value: "section" if isinstance(value, Mapping | TokensPerParameter) else "number"),
]
