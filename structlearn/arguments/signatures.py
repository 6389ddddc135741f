"""Read the signatures of the user's code, whose annotations may name what exists only under ``TYPE_CHECKING``.

Python evaluates an annotation when it is asked for. So such code runs, but `inspect.signature` raises NameError.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FunctionType
from typing import Any


def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature, in which an annotation that cannot be evaluated is an `annotationlib.ForwardRef`.

    Raises:
        TypeError: it is not callable.
        ValueError: it has no signature, as some C functions.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


@contextmanager
def readable_annotations(function: Callable[..., Any]) -> Iterator[None]:
    """Return a context in which a library can call `inspect.signature` on a function or method, as torch's tracers do.

    If its annotations cannot be evaluated, they are strings meanwhile.
    """
    inner = inspect.unwrap(getattr(function, "__func__", function))
    inner = getattr(inner, "__func__", inner)  # a wrapper may hold a bound method
    if not isinstance(inner, FunctionType) or _has_readable_annotations(inner):
        yield
        return
    annotate = inner.__annotate__
    inner.__annotations__ = get_annotations(inner, format=Format.STRING)
    try:
        yield
    finally:
        inner.__annotate__ = annotate  # this also drops the strings


def _has_readable_annotations(function: FunctionType) -> bool:
    try:
        get_annotations(function)
    except Exception:  # noqa: BLE001 - an annotation is any expression, such as a submodule that is not imported
        return False
    return True
