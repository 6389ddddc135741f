"""The keys ``metrics`` and ``monitor``: what is measured beside loss and accuracy, and which score decides."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, get_args

from pydantic import BeforeValidator, Field, Tag

from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator
from structlearn.methods.options import Count, Flag, Fraction, Text, section

Mode = Literal["min", "max"]
"""Whether lower or higher values of a score are better."""
ClassMetricName = Literal[
    "accuracy", "f1", "precision", "recall", "specificity", "auroc", "average_precision", "iou", "dice", "mcc",
    "cohen_kappa", "perplexity",
]  # fmt: skip
RegressionMetricName = Literal["mae", "mse", "rmse", "mape", "r2", "pearson", "spearman"]

STANDARD_SCORES: Final = ("loss", "accuracy", "top5_accuracy", "task_loss")
"""The scores that a run records without being asked, where they apply."""
RESERVED_NAMES: Final = (*STANDARD_SCORES, "epoch", "samples")
"""Names that no metric can have, because `valid_NAME` or `test_NAME` means something else."""
_BUILTIN_NAMES: Final = (*get_args(ClassMetricName), *get_args(RegressionMetricName))
_MINIMIZED: Final = ("perplexity", "mae", "mse", "rmse", "mape")


def mode_by_name(name: str) -> Mode | None:
    """Return the direction that a score's name implies: that of a built-in one, or min for a loss or an error."""
    if name in _MINIMIZED or name.lower().endswith(("loss", "error")):
        return "min"
    return "max" if name in (*_BUILTIN_NAMES, *STANDARD_SCORES) else None


def snake_case(name: str) -> str:
    """Return the name of a class or function as that of a metric: `BinaryF1Score` becomes `binary_f1_score`."""
    return (
        re.sub(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", "_", name.replace("IoU", "Iou")).lower().strip("_")
    )


def metric_scores(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries `valid_NAME` and `test_NAME` of a row or a summary, without the standard scores."""
    split = {key: key.partition("_") for key in values}
    return {
        key: values[key]
        for key, (part, _, name) in split.items()
        if part in {"valid", "test"} and name not in RESERVED_NAMES
    }


@section
class MetricSection:
    """Keys common to all metrics."""

    alias: Annotated[Text, Field(pattern=r"^\w+$")] | None = None
    """The name to record it under, of letters, digits and underscores; null: its own."""


@section
class ClassMetric(MetricSection):
    """A metric of predicted classes or labels ([definitions](metrics.md#built-in-metrics))."""

    name: ClassMetricName = "accuracy"
    average: Literal["binary", "macro", "micro", "weighted"] | None = None
    """How classes are averaged, as in scikit-learn; null: `binary` (the score of class 1) for two classes, else
    `macro`. For `accuracy` it is `micro`."""
    threshold: Fraction | None = None
    """With two classes, or multiple labels: the probability above which a prediction is positive; null: 0.5."""
    top_k: Count | None = None
    """A prediction is right if the target is among this many likeliest classes; null: 1."""
    thresholds: Annotated[Count, Field(ge=2, le=10_000)] | None = None
    """For `auroc` and `average_precision`: approximate the curve at this many thresholds, in constant memory; null:
    the exact value, which keeps all predictions."""

    @property
    def arguments(self) -> dict[str, Any]:
        """The options that are set."""
        given = {key: getattr(self, key) for key in ("average", "threshold", "top_k", "thresholds")}
        return {key: value for key, value in given.items() if value is not None}


@section
class RegressionMetric(MetricSection):
    """A metric of predicted numbers, in the targets' own units. With several targets it is the mean over them."""

    name: RegressionMetricName


@section
class CustomMetric(CustomSection, MetricSection):
    """A class of torchmetrics, or a class or function of your own ([more](metrics.md#custom-metrics)).

    All keys but these are passed to it.
    """

    mode: Mode | None = None
    """Whether lower (`min`) or higher (`max`) values are better; null: as its attribute `higher_is_better` says."""
    flatten: Flag = True
    """Pass each position of a sequence and each pixel as a sample, without those whose target is -100. `false`: pass
    the batches as they are."""


def _name_to_section(value: Any) -> Any:
    """Let a name stand for a section that has no other key."""
    return {"name": str(value)} if isinstance(value, str) else value


def _name_to_metric(value: Any) -> Any:
    """Let a name stand for a metric without options. Built-in names may be in any letter case."""
    builtin = isinstance(value, str) and ":" not in value
    return _name_to_section(re.sub(r"[- ]", "_", value.lower()) if builtin else value)


_FAMILIES: Final = dict.fromkeys(get_args(ClassMetricName), "classes") | dict.fromkeys(
    get_args(RegressionMetricName), "numbers"
)
MetricConfig = Annotated[
    Annotated[ClassMetric, Tag("classes")]
    | Annotated[RegressionMetric, Tag("numbers")]
    | Annotated[CustomMetric, Tag(CUSTOM_TAG)],
    name_discriminator("", _FAMILIES, custom=True),
    BeforeValidator(_name_to_metric),
]


def recorded_name(metric: MetricConfig) -> str:
    """Return the name under which a metric is recorded, unless it returns a dict."""
    return metric.alias or snake_case(metric.name.rpartition(":")[2].rpartition(".")[2])


@section
class Monitor:
    """The validation score that selects the best model ([more](metrics.md#monitor)).

    `monitor: valid_f1` is short for `monitor: {name: valid_f1}`.
    """

    name: Text
    """`valid_loss`, `valid_accuracy`, or `valid_` and the name of a metric."""
    mode: Mode | None = None
    """Whether lower (`min`) or higher (`max`) values are better; null: the metric's own direction."""

    @property
    def score(self) -> str:
        """The name of the score, without `valid_`."""
        return self.name.removeprefix("valid_")


MonitorConfig = Annotated[Monitor | None, BeforeValidator(_name_to_section)]
