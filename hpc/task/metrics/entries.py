"""Turn the entries of ``metrics``, and the metric objects of a custom task, into metrics that can be fed."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from structlearn.arguments.score_names import mode_by_name
from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.metrics import (
    ClassMetric,
    CustomMetric,
    MetricConfig,
    Mode,
    recorded_name,
    snake_case,
)
from structlearn.hpc.config.user_code import call_user_function, load_user_function
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.metrics import regression
from structlearn.hpc.task.metrics.accumulators import (
    Accumulator,
    GatheredMetric,
    SummedMetric,
    TorchMetric,
    base_modules,
    has_update_and_compute,
    is_torchmetric,
)
from structlearn.hpc.task.metrics.predictions import Predictions, UnsuitedMetricError
from structlearn.hpc.task.supervised import SupervisedTask


@dataclass(frozen=True)
class MetricEntry:
    """A metric before it has seen a batch.

    Attributes:
        key: the key of the configuration that computes it, such as `metrics.0` or `task`; else its name.
        title: its key and name, with which a message about it begins.
        name: under which a single result is recorded.
        build: makes it for the first batch, whose shapes give the number of classes.
        mode: its direction, if the configuration gives or implies one.
        prefix: of the names of a result that is a dict.
        is_fallback: whether it is the plain accuracy, which counts only where the task has none.
        is_from_loss: whether it is a perplexity that is the exponential of the task's loss, and needs no batches.
        is_default: whether nobody has asked for it. It is left out if it has no value, or if its name is taken.
    """

    key: str
    title: str
    name: str
    build: Callable[[Predictions], Accumulator]
    mode: Mode | None = None
    prefix: str = ""
    is_fallback: bool = False
    is_from_loss: bool = False
    is_default: bool = False


def configured_entry(
    key: str, section: MetricConfig, device: torch.device, class_names: Sequence[str] = ()
) -> MetricEntry:
    """Return the entry for a section of ``metrics``. Raises ConfigError if its code cannot be loaded."""
    title, name = f"{key}: {section.name}", recorded_name(section)
    if isinstance(section, CustomMetric):
        found = load_user_function(key, section)
        if not callable(found) and not has_update_and_compute(found):
            raise ConfigError(f"{title} is of type {type(found).__name__}; name a class or a function")
        is_accuracy = section.name.startswith("torchmetrics") and name == "accuracy" and not section.options
        build = partial(_build_custom, key, section, found, device)
        prefix = f"{section.alias}_" if section.alias else ""
        return MetricEntry(key, title, name, build, section.mode, prefix, is_fallback=is_accuracy)
    mode, options = mode_by_name(section.name), section.arguments if isinstance(section, ClassMetric) else {}
    if section.name in _SUMMED and not options:
        summed = SummedMetric(*_SUMMED[section.name])
        return MetricEntry(key, title, name, lambda _: summed, mode, is_fallback=name == "accuracy")
    if section.name in {"perplexity", "bits_per_token"}:
        raise ConfigError(f"{title} has no option {next(iter(options))}; leave it out")
    if find_spec("torchmetrics") is None:
        raise ConfigError(f"{title} needs torchmetrics, which is not installed; pip install torchmetrics")
    from structlearn.hpc.task.metrics import from_torchmetrics

    if isinstance(section, ClassMetric):
        build_class = partial(from_torchmetrics.build_class_metric, section, device=device, class_names=class_names)
        return MetricEntry(key, title, name, build_class, mode)
    gathered = GatheredMetric(from_torchmetrics.mean_spearman, lambda batch: batch.numbers)
    return MetricEntry(key, title, name, lambda _: gathered, mode)


def default_regression_entry(name: str, task: SupervisedTask) -> MetricEntry:
    """Return the entry for one of the metrics that every regression records."""
    sums, finish, join = _SUMMED[name]
    summed = SummedMetric(
        partial(regression.sums_if_predicted, task, sums), finish, partial(regression.join_if_alike, join)
    )
    return MetricEntry(name, name, name, lambda _: summed, mode_by_name(name), is_default=True)


def task_entries(metrics: Any, device: torch.device) -> Iterator[MetricEntry]:
    """Yield the entries for a task's attribute ``metrics``: a dict, a list or a MetricCollection; none for a method."""
    if hasattr(metrics, "items"):
        named = [(str(name), each) for name, each in metrics.items()]
    elif isinstance(metrics, list | tuple | torch.nn.ModuleList) or has_update_and_compute(metrics):
        listed = [metrics] if has_update_and_compute(metrics) else metrics
        named = [(snake_case(getattr(each, "__name__", type(each).__name__)), each) for each in listed]
    elif metrics is None or callable(metrics):
        return
    else:
        raise ConfigError(f"task: its metrics is a {type(metrics).__name__}; make it a method, a dict or a list")
    for name, metric in named:
        if isinstance(metric, type) or not (callable(metric) or has_update_and_compute(metric)):
            raise ConfigError(
                f"task: its metric {name} is {metric!r}; give an object with update and compute, or a function"
            )
        yield MetricEntry("task", f"task: its metric {name}", name, partial(_wrap_object, metric, device))


def _build_custom(key: str, section: CustomMetric, found: Any, device: torch.device, batch: Predictions) -> Accumulator:
    """Construct a class, with the arguments that it needs to know about the task; or bind a function's options."""
    if not isinstance(found, type):
        made = partial(found, **section.options) if section.options else found
        return _wrap_object(made, device, batch, flatten=section.flatten)
    given: dict[str, Any] = {}
    if "torchmetrics.metric" in base_modules(found):
        from structlearn.hpc.task.metrics.from_torchmetrics import task_arguments

        given = task_arguments(found, batch, section.options)
    if not found.__module__.startswith("torchmetrics."):
        given |= {key: batch.width for key in ("num_classes", "num_labels") if _is_required(found, key, section)}
    return _wrap_object(call_user_function(key, section, given), device, batch, flatten=section.flatten)


def _is_required(cls: type, key: str, section: CustomMetric) -> bool:
    """Return whether a class has a parameter without a default that the section does not give."""
    parameter = read_signature(cls).parameters.get(key)
    return parameter is not None and parameter.default is parameter.empty and key not in section.options


def _wrap_object(metric: Any, device: torch.device, batch: Predictions, *, flatten: bool = True) -> Accumulator:
    def feed(each: Predictions) -> tuple[Any, Any]:
        return each.rows if flatten else (each.outputs, each.targets)

    if is_torchmetric(metric):
        from structlearn.hpc.task.metrics.from_torchmetrics import family_feed

        fed = family_feed(metric, batch) if flatten else feed
        declares_state = any(each.metric_state for each in metric.modules() if is_torchmetric(each))
        return TorchMetric(metric, fed, device) if declares_state else GatheredMetric(metric, fed)
    if not callable(metric) and not has_update_and_compute(metric):
        raise UnsuitedMetricError("is no metric; give it the methods update(outputs, targets) and compute()")
    return GatheredMetric(metric, feed)


def _accuracy_sums(batch: Predictions) -> Tensor:
    if batch.has_classes:
        right = batch.logits[0].argmax(1) == batch.logits[1]
    else:
        probabilities, labels = batch.probabilities
        right = ((probabilities > 0.5) == labels)[labels >= 0]
    return torch.stack([right.sum(), torch.ones_like(right).sum()]).double()


def _cross_entropy_sums(batch: Predictions) -> Tensor:
    losses = cross_entropy(*batch.logits, reduction="none").double()
    return torch.stack([losses.sum(), losses.new_full((), len(losses))])


def _mean(sums: Tensor) -> Tensor:
    return sums[0] / sums[1]


class _Formula(NamedTuple):
    """The arguments of a `SummedMetric`."""

    sums: Callable[[Predictions], Tensor]
    finish: Callable[[Tensor], Tensor] = _mean
    join: Callable[[Tensor, Tensor], Tensor] = torch.add


_SUMMED: Mapping[str, _Formula] = {
    "accuracy": _Formula(_accuracy_sums),
    "perplexity": _Formula(_cross_entropy_sums, lambda sums: _mean(sums).exp()),
    "bits_per_token": _Formula(_cross_entropy_sums, lambda sums: _mean(sums) / math.log(2)),
    "mae": _Formula(regression.absolute_error_sums),
    "mse": _Formula(regression.squared_error_sums),
    "mape": _Formula(regression.relative_error_sums),
    "relative_l2": _Formula(regression.relative_norm_sums),
    "rmse": _Formula(regression.field_error_sums, regression.mean_rmse),
    "r2": _Formula(regression.moments, regression.mean_r2, regression.join_moments),
    "pearson": _Formula(regression.moments, regression.mean_pearson, regression.join_moments),
}
"""The built-in metrics that need no torchmetrics."""
