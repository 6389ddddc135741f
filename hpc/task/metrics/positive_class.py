"""Refuse a metric of one of two classes if only the order of their names would say which."""

from collections.abc import Collection, Sequence
from typing import Final

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import CustomData
from structlearn.hpc.config.sections.metrics import ClassMetric, MetricConfig
from structlearn.hpc.runtime.errors import ConfigError

_ONE_SIDED: Final = frozenset({"f1", "precision", "recall", "specificity", "average_precision", "iou", "dice"})
_CLEAR_PAIRS: Final = frozenset(
    {("0", "1"), ("-1", "1"), ("no", "yes"), ("n", "y"), ("false", "true"), ("negative", "positive"), ("neg", "pos")}
)


def check_positive_class(
    config: Config, kind: str, labels: Sequence[str], exempt: Collection[MetricConfig] = ()
) -> None:
    """Raise ConfigError if a metric needs the key `positive`, given the kind of the data and their classes."""
    is_numbered_by_user = isinstance(config.data, CustomData) and not config.data.encode_targets
    is_clear = is_numbered_by_user or tuple(map(str.lower, labels)) in _CLEAR_PAIRS
    if kind != "classification" or len(labels) != 2 or is_clear:
        return
    for number, metric in enumerate(config.metrics):
        if isinstance(metric, ClassMetric) and metric not in exempt and _lacks_positive(metric):
            raise ConfigError(
                f"metrics.{number}.positive: {metric.name} is the score of one class, which may be {labels[0]!r} or "
                f"{labels[1]!r}; name it, as in {{name: {metric.name}, positive: {labels[0]!r}}}"
            )


def _lacks_positive(metric: ClassMetric) -> bool:
    is_binary = metric.average in {None, "binary"} and metric.top_k is None
    return is_binary and metric.positive is None and (metric.name in _ONE_SIDED or metric.threshold is not None)
