"""The keys ``metrics`` and ``monitor``: what is measured beside loss and accuracy, and which score decides."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, get_args

from pydantic import BeforeValidator, Field, Tag

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.data_common import ColumnName
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator, name_to_section
from structlearn.methods.options import Count, Flag, Fraction, Text, section

Mode = Literal["min", "max"]
"""Whether lower or higher values of a score are better."""
ClassMetricName = Literal[
    "accuracy", "f1", "precision", "recall", "specificity", "auroc", "average_precision", "iou", "dice", "mcc",
    "cohen_kappa", "perplexity", "bits_per_token",
]  # fmt: skip
RegressionMetricName = Literal["mae", "mse", "rmse", "mape", "relative_l2", "r2", "pearson", "spearman"]

STANDARD_SCORES: Final = ("loss", "accuracy", "top5_accuracy", "task_loss")
"""The scores that a run records without being asked, where they apply."""
DEFAULT_REGRESSION_METRICS: Final = ("rmse", "r2")
"""The metrics that a regression records even if ``metrics`` does not list them."""
RESERVED_NAMES: Final = (*STANDARD_SCORES, "epoch", "samples")
"""Names that no metric can have, because `valid_NAME` or `test_NAME` means something else."""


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

    alias: Annotated[Annotated[Text, Field(pattern=r"^\w+$")] | None, IfNull(reason="the metric keeps its name")] = None
    """The name to record it under, of letters, digits and underscores; null: its own. With aliases, one metric can be
    listed with different options."""


@section
class ClassMetric(MetricSection):
    """A metric of predicted classes or labels.

    All but `accuracy`, `perplexity` and `bits_per_token` come from torchmetrics. Each token and each pixel is a sample,
    so `iou` and `dice` count over the whole split, not per image.

    - With two classes, a score is that of the `positive` one. Otherwise it is the unweighted mean over the
      classes, without those that are neither a target nor predicted.
    - `auroc` and `average_precision` take each class against the rest, and leave out classes that lack positive or
      negative samples.
    - `perplexity` is the exponential of the mean cross-entropy per token. For a custom task without `predict` it is the
      exponential of the task's loss, which should then return (sum of cross-entropies, number of tokens).
    - `bits_per_token` is the mean cross-entropy in bits: with `data.name: text`, the bits per character.
    - `perplexity`, `bits_per_token` and `cohen_kappa` are not for `multilabel`.
    - Metrics that need a confusion matrix take at most 5,000 classes. With `average: micro`, `f1`, `precision` and
      `recall` take more.
    """

    name: ClassMetricName = "accuracy"
    average: Annotated[
        Literal["binary", "macro", "micro", "weighted"] | None, IfNull(reason="the metric is no average over classes")
    ] = None
    """How classes are averaged, as in scikit-learn; null: `binary` (the score of `positive`) for two classes,
    else `macro`. For `accuracy` it is `micro`. Not for `mcc`, `cohen_kappa`, `perplexity` and `bits_per_token`."""
    positive: Annotated[ColumnName | None, IfNull(rule="of two classes, the second")] = None
    """With two classes: the name of the one to score, such as `fraud`; null: class 1, as in scikit-learn. It is
    required if the score depends on it, unless your code numbers the classes, or they are a pair such as 0 and 1, no
    and yes, false and true, or negative and positive."""
    threshold: Annotated[Fraction | None, IfNull(reason="the metric takes the likeliest class or label")] = None
    """With two classes, or multiple labels: the probability above which a prediction is positive; null: 0.5."""
    top_k: Annotated[Count | None, IfNull(reason="only the likeliest class counts")] = None
    """For `accuracy`, `f1`, `precision`, `recall` and `specificity`: a prediction is correct if the target is among
    this many likeliest classes; null: 1."""
    thresholds: Annotated[Annotated[Count, Field(ge=2, le=10_000)] | None, IfNull(reason="the metric is exact")] = None
    """For `auroc` and `average_precision`: approximate the curve at this many thresholds, in constant memory; null:
    the exact value, which keeps all predictions."""

    @property
    def arguments(self) -> dict[str, Any]:
        """The options that are set."""
        given = {key: getattr(self, key) for key in ("average", "threshold", "top_k", "thresholds", "positive")}
        return {key: value for key, value in given.items() if value is not None}


@section
class RegressionMetric(MetricSection):
    """A metric of predicted numbers, in the targets' own units. A missing target (NaN) does not count.

    - `mae`, `mse` and `mape` are means over all values. `mape` is |error / target|, without the targets that are 0.
    - `relative_l2` is the mean over the samples of ||error|| / ||target||. Under `data.channel_axis` it is taken for
      each field of each sample. One whose target has the norm 0 is left out.
    - `rmse` is the mean of each target's root mean squared error. In samples of two or more axes, a target is a field
      with all its points: one under `data.channel_axis`, and else the whole sample.
    - `r2`, `pearson` and `spearman` are taken over the samples, for each column or point, and then averaged.
    """

    name: RegressionMetricName


@section
class CustomMetric(CustomSection, MetricSection):
    """A class of torchmetrics, or a class or function of your own. All keys not listed here are passed to it.

    - A subclass of `torchmetrics.Metric`, such as `"torchmetrics:CalibrationError"`, gets `task`, `num_classes` and
      `num_labels` from the run. Its other defaults stay. Its states are reduced over the ranks as it declares.
      Classification metrics get probabilities (binary ones that of class 1), and segmentation metrics one-hot masks.
    - A class with `update(outputs, targets)`, `compute()` and optionally `reset()` gets all batches on one rank, on the
      CPU. It gets `num_classes` if it requires it.
    - A function of `(outputs, targets)` is called once with all samples, on the CPU.

    | task | `outputs` | `targets` |
    |---|---|---|
    | classification, sequence, segmentation | logits (N, K) | classes (N,) |
    | multilabel | logits (N, K) | (N, K); an ignored label stays -100 |
    | regression | (N, D) in float64, in the targets' units | the same; a missing one is NaN |
    | custom | the result of the task's `predict`, else the logits | the batch's targets |

    The metric is recorded under its name in snake case (`calibration_error`). A dict as its result gives one metric for
    each key, prefixed by the `alias` if there is one. The names `loss`, `accuracy`, `top5_accuracy`, `task_loss`,
    `epoch` and `samples` are taken.

    One evaluation may keep 2 GiB of outputs and targets for functions, plain classes and the exact `auroc`,
    `average_precision` and `spearman`. The rank that computes needs a few times as much. For more, set `thresholds` or
    `evaluation.samples`, or write a `torchmetrics.Metric` that sums.
    """

    mode: Annotated[Mode | None, IfNull(reason="the metric has no single direction")] = None
    """Whether lower (`min`) or higher (`max`) values are better; null: as its attribute `higher_is_better` says."""
    flatten: Flag = True
    """Pass each position of a sequence and each pixel as a sample, without those whose target is -100. `false`: pass
    the batches as they are."""


def _name_to_metric(value: Any) -> Any:
    """Let a name stand for a metric without options. Built-in names may be in any letter case."""
    builtin = isinstance(value, str) and ":" not in value
    return name_to_section(re.sub(r"[- ]", "_", value.lower()) if builtin else value)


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
    """The validation score that selects the best model. `monitor: valid_f1` is short for `{name: valid_f1}`.

    Ties go to the lower loss. The score also ranks settings under halving and in the report.

    You may change it when you resume, except with structured pruning. That restarts the patience of early stopping and
    plateaus. The model selected so far competes with its recorded value of the new score, and loses if it has none.
    In a sweep, the runs keep their folders, and `submit` selects their results again from their records, unless early
    stopping, a plateau, pruning or an automatic strength would have trained differently. If a sweep's grid varies
    `monitor` or `metrics`, each value gets its own runs.
    """

    name: Text
    """`valid_loss`, `valid_accuracy`, or `valid_` and the name of a metric."""
    mode: Mode | None = None
    """Whether lower (`min`) or higher (`max`) values are better. null: the metric's `mode`, else its attribute
    `higher_is_better`, else as the name implies: `min` for a loss or an error, and `max` for an accuracy or for
    scikit-learn's `neg_mean_squared_error`. If the name leaves a doubt, as `accuracy_drop` does, the run does not
    start."""

    @property
    def score(self) -> str:
        """The name of the score, without `valid_`."""
        return self.name.removeprefix("valid_")


MonitorConfig = Annotated[Monitor | None, BeforeValidator(name_to_section)]
