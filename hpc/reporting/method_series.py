"""The series that custom methods record through `metrics()`, once in each epoch.

A value that cannot be recorded causes a warning and no error: a class may have a method of that name for another
purpose, and a plot is not worth a run.
"""

import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from numbers import Real
from types import FunctionType, MethodType
from typing import Any, Final

import torch

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.state.components import Components
from structlearn.torch_utils.combined_optimizer import optimizer_parts

MAX_SERIES: Final = 256
_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_./]{0,99}")
_TAKEN: Final = frozenset(
    {"epoch", "step", "seconds", "train_loss", "parameters", "lr", "flops", "samples"}
    | {"shade_strength", "dropout_rate", "penalty_strength", "weight_decay"}
    | {"run", "group", "self", "loss", "bytes_sent"}
)
"""Columns of the record, and names that frames and figures use beside them. Do not add a new column: a released method
may have a series of that name, which keeps it."""


class MethodSeries:
    """Collects the series of a run's methods. `warn` gets each problem once."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn, self._warned = warn, set[str]()

    def collect(self, components: Components, known: list[str]) -> dict[str, float]:
        """Return each value's mean over the training ranks that have it. `known` are the series so far. Collective."""
        methods = [(kind, method) for kind, method in _methods(components) if _defines_metrics(method)]
        if not methods:
            return {}
        local = _read_values(methods if components.exchange.is_worker else [])
        by_name, problems = defaultdict[str, list[float]](list), list[str]()
        for values, problems_of_rank in components.comm.all_gather(local, "gather the methods' metrics"):
            problems += problems_of_rank
            for name, value in values.items():
                by_name[name].append(value)
        allowed = list(dict.fromkeys([*known, *by_name]))[:MAX_SERIES]
        if by_name.keys() - allowed:
            problems.append(f"metrics() has returned more than {MAX_SERIES} names; only the first ones are recorded")
        for problem in problems:
            if problem not in self._warned:
                self._warned.add(problem)
                self._warn(problem)
        return {name: sum(values) / len(values) for name, values in by_name.items() if name in allowed}


def _methods(components: Components) -> Iterator[tuple[str, Any]]:
    """Yield each object that may have `metrics`, after its kind."""
    training = components.training
    for part in optimizer_parts(components.optimizer):
        yield "optimizer", part
    # One object may have several of these roles.
    distinct = {id(method): method for method in (*training.methods, *training.regularizers.each, *training.acting)}
    for method in distinct.values():
        yield "regularizer", method
    yield "pruning", training.pruner
    yield "exchange", components.exchange


def _defines_metrics(method: object) -> bool:
    """Return whether `metrics` is a method. A property is not read, and a collection of torchmetrics is not called."""
    member = inspect.getattr_static(method, "metrics", None)
    return isinstance(member, FunctionType | MethodType | staticmethod | classmethod)


@torch.no_grad()
def _read_values(methods: list[tuple[str, Any]]) -> tuple[dict[str, float], list[str]]:
    """Return this rank's values by column, and why others are left out."""
    values, problems = dict[str, float](), list[str]()
    for kind, method in methods:
        subject = f"{kind}: {getattr(method.metrics, '__qualname__', 'metrics')}"
        try:
            returned = method.metrics()
        except Exception as error:  # noqa: BLE001 - custom code may raise anything
            problems.append(f"{subject} is not recorded: it failed with {describe_user_error(error)}")
            continue
        if not isinstance(returned, Mapping):
            problems.append(f"{subject} is not recorded: it returned {type(returned).__name__}; return a dict")
            continue
        for name, value in returned.items():
            problem = _entry_problem(name, value)
            if problem:
                problems.append(f"{subject}: {name!r:.100} is not recorded: {problem}")
                continue
            column = name.replace("/", ".")  # HDF5 would make a group of it
            while column in _TAKEN or column in values or column.startswith(("valid_", "test_")):
                column = f"{kind}_{column}"
            values[column] = float(value)
    return values, problems


def _entry_problem(name: object, value: object) -> str:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        return "begin its name with a letter, and use at most 100 letters, digits, dots, slashes and underscores"
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and not value.is_complex():
            return ""
        return f"it is a {value.dtype} tensor of shape {tuple(value.shape)}; reduce it to one real number"
    return "" if isinstance(value, Real) else f"it is of the type {type(value).__name__}; give a number or a tensor"
