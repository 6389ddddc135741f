"""The names, such as ``__object__:Net``, by which a configuration refers to objects of this process.

Such a name takes the place of ``package.module:function``, so the readers of custom code need no other path. It has a
meaning only within its run: two runs may have different models of one name.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

OBJECT_PREFIX: Final = "__object__:"
DATA_NAME: Final = f"{OBJECT_PREFIX}data"
ORIGINS_NAME: Final = f"{OBJECT_PREFIX}.origins"
"""Stands for the data of the runs from which a given model or teacher was loaded."""
MAX_RUNS_WITH_DATA: Final = 8
"""Only the latest runs keep their data alive, so that a loop over data sets does not fill the memory."""

_by_run: Final[dict[Path, dict[str, Any]]] = {}
_active: Final[ContextVar[Mapping[str, Any]]] = ContextVar("objects", default=MappingProxyType({}))


def remember_objects(run_dir: Path, objects: Mapping[str, Any]) -> None:
    """Keep a run's objects, by name, for later calls of `load`, `evaluate` and `predict`."""
    folder = run_dir.resolve()
    _by_run[folder] = {**_by_run.pop(folder, {}), **objects}
    for earlier in list(_by_run.values())[:-MAX_RUNS_WITH_DATA]:
        earlier.pop(DATA_NAME, None)


def remembered_objects(run_dir: Path) -> dict[str, Any]:
    """Return the objects of a run that this process has."""
    return dict(_by_run.get(run_dir.resolve(), {}))


@contextmanager
def using_objects(objects: Mapping[str, Any]) -> Iterator[None]:
    """Let names refer to these objects inside the context, in this thread."""
    token = _active.set(objects)
    try:
        yield
    finally:
        _active.reset(token)


def find_object(name: str) -> Any:
    """Return what a name refers to, or None."""
    return _active.get().get(name)


def missing_object_message(key: str, name: str) -> str:
    """Return the error message for an object that this process does not have."""
    remedy = "repeat that call in Python: it resumes the run or, if it is done, only hands the objects over"
    if name == DATA_NAME:
        remedy = f"give samples, as in structlearn.evaluate(run_dir, data) and predict(run_dir, inputs), or {remedy}"
    return f"{key}: structlearn.train was given an object ({name}), which this process does not have; {remedy}"
