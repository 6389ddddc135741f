"""Read what the user's compiled code refers to, without running it."""

from collections.abc import Iterator
from types import CodeType


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield code, and that of the functions, lambdas and generator expressions within it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def used_names(code: CodeType) -> Iterator[str]:
    """Yield the attributes and globals that code uses, and its strings, which ``getattr`` may be given."""
    for inner in nested_code(code):
        yield from inner.co_names
        yield from (constant for constant in inner.co_consts if isinstance(constant, str))
