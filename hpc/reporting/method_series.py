"""The series that custom methods and callbacks record through `metrics()`, in each row of /epochs and /steps.

A value that cannot be recorded causes a warning and no error: a class may have a method of that name for another
purpose, and a plot is not worth a run.
"""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from numbers import Real
from types import FunctionType, MethodType
from typing import Any, Final

import torch

from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.files.record import Record
from structlearn.hpc.state.components import Components
from structlearn.hpc.state.run_costs import COST_COLUMNS
from structlearn.hpc.state.step_series import mean_by_name
from structlearn.torch_utils.combined_optimizer import optimizer_parts
from structlearn.torch_utils.restore_state import preserve_python_rng_state, preserve_rng_state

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
        self._found: tuple[Components, list[tuple[str, Any]]] | None = None
        self._step_problems: dict[str, str] = {}
        """The first problem of each method or name in the steps. Its text may differ in every step."""

    def _with_metrics(self, components: Components) -> list[tuple[str, Any]]:
        if self._found is None or self._found[0] is not components:
            self._found = components, [entry for entry in _methods(components) if _defines_metrics(entry[1])]
        return self._found[1]

    def sample(self, components: Components) -> dict[str, float | torch.Tensor]:
        """Return this rank's values after a step, without waiting for the device or moving a random generator."""
        methods = self._with_metrics(components)
        if not methods:
            return {}
        with preserve_rng_state(components.device), preserve_python_rng_state():
            values, problems = _read_values(methods)
        self._step_problems = problems | self._step_problems
        return values

    def collect(self, components: Components, record: Record) -> dict[str, float]:
        """Return each value's mean over the training ranks that have it, at the end of an epoch. Collective."""
        self._found = None  # a method may have replaced its hooks
        methods = self._with_metrics(components)
        if not methods:
            return {}
        values, problems = _read_values(methods if components.exchange.is_worker else [])
        texts = [f"{subject} is not recorded: {reason}" for subject, reason in problems.items()]
        for subject, reason in self._step_problems.items():
            if subject not in problems:
                texts.append(f"{subject} is missing in rows of record.every_steps: {reason}")
        local = {name: float(value) for name, value in values.items()}
        everyone = components.comm.all_gather([local, texts], "gather the methods' metrics")
        for _, texts_of_rank in everyone:
            for text in texts_of_rank:
                self.warn_once(text)
        return self.declare(mean_by_name(of_rank for of_rank, _ in everyone), record)

    def declare(self, values: dict[str, float], record: Record) -> dict[str, float]:
        """Give the record a column for each value, and return those for which it has room."""
        allowed = list(dict.fromkeys([*record.series, *values]))[:MAX_SERIES]
        record.declare_series(allowed[len(record.series) :])
        surplus = values.keys() - allowed
        if surplus:
            self.warn_once(f"metrics() has returned more than {MAX_SERIES} names; only the first ones are recorded")
        return {name: value for name, value in values.items() if name not in surplus}

    def warn_once(self, text: str) -> None:
        """Warn, unless this attempt has done so with the same words."""
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)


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
    for callback in components.callbacks.custom:
        yield "callback", callback.instance


def _defines_metrics(method: object) -> bool:
    """Return whether `metrics` is a method. A property is not read, and a collection of torchmetrics is not called."""
    member = inspect.getattr_static(method, "metrics", None)
    return isinstance(member, FunctionType | MethodType | staticmethod | classmethod)


@torch.no_grad()
def _read_values(methods: list[tuple[str, Any]]) -> tuple[dict[str, float | torch.Tensor], dict[str, str]]:
    """Return this rank's values by column, and why others are left out. A tensor on a device is copied there."""
    values, problems = dict[str, float | torch.Tensor](), dict[str, str]()
    for kind, method in methods:
        subject = f"{kind}: {getattr(method.metrics, '__qualname__', 'metrics')}"
        try:
            returned = method.metrics()
        except Exception as error:  # noqa: BLE001 - custom code may raise anything
            problems[subject] = f"it failed with {describe_user_error(error)}"
            continue
        if not isinstance(returned, Mapping):
            problems[subject] = f"it returned {type(returned).__name__}; return a dict"
            continue
        for name, value in returned.items():
            problem = _entry_problem(name, value)
            if problem:
                problems[f"{subject}: {name!r:.100}"] = problem
                continue
            column = name.replace("/", ".")  # HDF5 would make a group of it
            if kind == "callback" and column in COST_COLUMNS:  # no callback had a series before these columns
                column = f"{kind}_{column}"
            while column in _TAKEN or column in values or column.startswith(("valid_", "test_")):
                column = f"{kind}_{column}"
            is_on_device = isinstance(value, torch.Tensor) and not value.is_cpu
            values[column] = value.clone() if is_on_device else float(value)
    return values, problems


def _entry_problem(name: object, value: object) -> str:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        return "begin its name with a letter, and use at most 100 letters, digits, dots, slashes and underscores"
    if isinstance(value, torch.Tensor):
        if value.numel() == 1 and not value.is_complex():
            return ""
        return f"it is a {value.dtype} tensor of shape {tuple(value.shape)}; reduce it to one real number"
    return "" if isinstance(value, Real) else f"it is of the type {type(value).__name__}; give a number or a tensor"
