"""Check ``metrics`` and ``monitor`` by their names. What depends on custom code is checked on a batch, by the run."""

from collections import Counter
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from typing import get_args

from structlearn.arguments.score_names import mode_by_name
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.metrics import (
    DEFAULT_REGRESSION_METRICS,
    RESERVED_NAMES,
    STANDARD_SCORES,
    ClassMetric,
    ClassMetricName,
    CustomMetric,
    Monitor,
    RegressionMetric,
    RegressionMetricName,
    recorded_name,
)

_CLASS_METRICS = ", ".join(get_args(ClassMetricName))
_REGRESSION_METRICS = ", ".join(get_args(RegressionMetricName))


def metric_problems(config: Config) -> Iterator[str]:
    """Check that each metric suits the task, and has a name of its own."""
    kind = config.data.facts.task
    is_known = kind not in {"auto", "custom"} and config.task is None
    for number, metric in enumerate(config.metrics):
        key = f"metrics.{number}"
        if is_known and isinstance(metric, ClassMetric if kind == "regression" else RegressionMetric):
            yield f"{key}: {metric.name} {unsuited_metric_advice(kind)}"
        if metric.alias in RESERVED_NAMES:
            yield f"{key}.alias: got {metric.alias}, which the run records already; give another name"
        elif isinstance(metric, ClassMetric) and recorded_name(metric) == "accuracy" and metric.arguments:
            yield f"{key}: accuracy with options needs a name of its own; add one, such as alias: my_accuracy"
    certain = Counter(recorded_name(each) for each in config.metrics if not isinstance(each, CustomMetric))
    for name, count in certain.items():
        if count > 1:
            yield f"metrics: {count} of them are named {name}; give each its own name, such as alias: {name}_2"


def unsuited_metric_advice(kind: str) -> str:
    """Return what to say, after a metric's name, if it does not suit a kind of task."""
    if kind == "regression":
        return f"needs classes, but the task is a regression; take one of {_REGRESSION_METRICS}"
    return f"is for a regression, but the task is {kind}; take one of {_CLASS_METRICS}"


def monitor_problems(config: Config) -> Iterator[str]:
    """Check that ``monitor`` names a validation score that the run may have."""
    if (monitor := config.monitor) is None:
        return
    if not monitor.name.startswith("valid_"):
        why = "selecting by the test samples would bias their score" * monitor.name.startswith("test_")
        name = monitor.name.partition("_")[2] if monitor.name.startswith(("test_", "train_", "val_", "eval_")) else ""
        yield f"monitor: got {monitor.name}, but {why or 'it is a validation score'}; give valid_{name or monitor.name}"
        return
    if config.data.validation == 0:
        yield f"monitor: {monitor.name} needs validation samples; hold some out, for example data.validation: 0.1"
    if monitor.score in STANDARD_SCORES:
        if monitor.mode not in {None, mode := mode_by_name(monitor.score)}:
            yield f"monitor.mode: got {monitor.mode}, but that of {monitor.name} is {mode}; leave it out"
    elif config.task is None and not any(isinstance(each, CustomMetric) for each in config.metrics):
        names = ["loss", "accuracy", *map(recorded_name, config.metrics)]
        if config.data.facts.task in {"regression", "auto"}:
            names += [name for name in DEFAULT_REGRESSION_METRICS if name not in names]
        if monitor.score not in names:
            yield unknown_monitor_message(monitor, names)


def unknown_monitor_message(monitor: Monitor, names: Collection[str]) -> str:
    """Return the message for a ``monitor`` that is none of the names of a run's scores."""
    near = get_close_matches(monitor.score, names, n=1, cutoff=0.7)
    if monitor.score not in STANDARD_SCORES and monitor.score in f"{_CLASS_METRICS}, {_REGRESSION_METRICS}".split(", "):
        advice = f"add {monitor.score} to metrics"
    else:
        advice = f"did you mean valid_{near[0]}?" if near else "give one of them"
    return f"monitor: got {monitor.name}, but the run has {', '.join(f'valid_{name}' for name in names)}; {advice}"
