"""Configure the classes of torchmetrics for a task, and feed each family what it expects.

Importing this module imports torchmetrics, which takes seconds. A run does so only if it has such a metric.
"""

import warnings
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import torch
import torchmetrics
from torch import Tensor
from torch.nn.functional import one_hot
from torchmetrics import classification
from torchmetrics.functional.regression import spearman_corrcoef

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.metrics import ClassMetric
from structlearn.hpc.task.metrics.accumulators import Feed, TorchMetric, base_modules
from structlearn.hpc.task.metrics.predictions import Predictions, UnsuitedMetricError
from structlearn.regularizers.label_smoothing import IGNORE_INDEX

MAX_CONFUSION_CLASSES: Final = 5_000
"""Most classes for the metrics that torchmetrics computes from a confusion matrix, which then takes 200 MB."""

_CLASS_METRICS: Final = {
    "accuracy": "Accuracy", "f1": "F1Score", "precision": "Precision", "recall": "Recall", "specificity": "Specificity",
    "auroc": "AUROC", "average_precision": "AveragePrecision", "iou": "JaccardIndex", "dice": "F1Score",
    "mcc": "MatthewsCorrCoef", "cohen_kappa": "CohenKappa",
}  # fmt: skip
_KEEP_CONFUSION_MATRIX: Final = ("JaccardIndex", "MatthewsCorrCoef", "CohenKappa", "ConfusionMatrix")


def build_class_metric(
    section: ClassMetric, batch: Predictions, device: torch.device, class_names: Sequence[str]
) -> TorchMetric:
    """Build a built-in metric of classes or labels, with the averages of scikit-learn."""
    options, labels = section.arguments, batch.probabilities[0].shape[1] if not batch.has_classes else 0
    form = _task_form(batch, options)
    if options.get("average") == "binary" and form != "binary":
        raise UnsuitedMetricError(f"has average: binary, but there are {batch.width} outputs; take macro or micro")
    if form == "binary":
        options.pop("average", None)
        options.pop("positive", None)
    elif section.name not in {"mcc", "cohen_kappa"}:
        options.setdefault("average", "micro" if section.name == "accuracy" else "macro")
    if (cls := getattr(classification, form.title() + _CLASS_METRICS[section.name], None)) is None:
        raise UnsuitedMetricError(f"needs one class for each sample, but the task has {labels} labels")
    if unknown := sorted(options.keys() - read_signature(cls).parameters.keys()):
        raise UnsuitedMetricError(f"has no option {unknown[0]} in a {form} task; leave it out")
    ranks_samples = section.name in {"auroc", "average_precision"} and options.get("average") != "micro"
    weighted = options.get("average") == "weighted"
    if ranks_samples and form != "binary":
        options["average"] = "none"
    metric = cls(**task_arguments(cls, batch, options), **options)
    feed = family_feed(metric, batch)
    if section.positive is not None:
        names = list(class_names) if len(class_names) == 2 else ["0", "1"]
        if section.positive not in names:
            raise UnsuitedMetricError(f"has positive: {section.positive!r}; give {names[0]!r} or {names[1]!r}")
        feed = partial(_positive_probabilities, positive=names.index(section.positive))
    return TorchMetric(_MeanWhereDefined(metric, weighted=weighted) if ranks_samples else metric, feed, device)


def mean_spearman(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean rank correlation of the columns of outputs and targets [N, D], without the missing targets."""
    columns = zip(outputs.T, targets.T, ~targets.T.isnan(), strict=True)
    found = [spearman_corrcoef(predicted[known], true[known]) for predicted, true, known in columns if known.any()]
    return torch.stack(found).mean() if found else targets.new_full((), torch.nan)


def task_arguments(cls: type, batch: Predictions, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments that describe the task to a class of torchmetrics, except those that are given."""
    if not _in_family(cls, "classification", "segmentation", "text.perplexity"):
        return {}
    parameters = read_signature(cls).parameters
    form = given.get("task") or _class_form(cls) or _task_form(batch, given)
    found: dict[str, Any] = {"task": form, "num_labels" if form == "multilabel" else "num_classes": batch.width}
    if not batch.has_classes:  # single labels of a sample may be ignored
        found["ignore_index"] = IGNORE_INDEX
    if cls.__name__.endswith(_KEEP_CONFUSION_MATRIX):
        _check_classes(batch, "leave it out")
    return {key: value for key, value in found.items() if key in parameters and key not in given}


def family_feed(metric: Any, batch: Predictions) -> Feed:
    """Return the feed that a metric expects, by the family of torchmetrics that it belongs to."""
    if isinstance(metric, torchmetrics.wrappers.abstract.WrapperMetric):
        metric = next(
            (
                each
                for each in metric.modules()
                if not _in_family(type(each), "wrappers") and isinstance(each, torchmetrics.Metric)
            ),
            metric,
        )
    cls = type(metric)
    if _in_family(cls, "regression"):
        metric.set_dtype(torch.float64)
        return lambda batch: (batch.numbers[0].squeeze(1), batch.numbers[1].squeeze(1))
    if _in_family(cls, "text.perplexity"):
        return lambda batch: (batch.logits[0][None], batch.logits[1][None])
    if _in_family(cls, "segmentation"):
        return _class_maps if getattr(metric, "input_format", "") == "index" else _one_hot_maps
    if (form := _class_form(cls)) is None:
        return lambda batch: batch.rows
    return _classification_feed(metric, form, batch)


def _classification_feed(metric: Any, form: str, batch: Predictions) -> Feed:
    """Return a feed of probabilities or classes. Logits that happen to lie in [0, 1] would pass for probabilities."""
    if form == "binary":
        if batch.has_classes and batch.width > 2:
            raise UnsuitedMetricError(f"is for two classes, but there are {batch.width}; take its multiclass form")
        return _positive_probabilities
    if (form == "multiclass") != batch.has_classes:
        raise UnsuitedMetricError(f"is for a {form} task, but {batch.describe()}")
    counts = isinstance(metric, classification.MulticlassStatScores | classification.MulticlassConfusionMatrix)
    if not counts or getattr(metric, "top_k", 1) != 1 or not type(metric).__module__.startswith("torchmetrics."):
        return lambda batch: batch.probabilities
    if getattr(metric, "average", "") != "micro":
        _check_classes(batch, "give it average: micro")
    return lambda batch: (batch.logits[0].argmax(1), batch.logits[1])


def _task_form(batch: Predictions, options: Mapping[str, Any]) -> str:
    """Return the task as torchmetrics names it. Two classes are binary, unless an option treats them alike."""
    if not batch.has_classes:
        return "binary" if batch.probabilities[0].shape[1] == 1 else "multilabel"
    is_binary = batch.width == 2 and options.get("average", "binary") == "binary" and "top_k" not in options
    return "binary" if is_binary and "num_classes" not in options else "multiclass"


def _class_form(cls: type) -> str | None:
    """Return the task that a classification metric is for; None for other metrics, and for those that take `task`."""
    names = [each.__name__ for each in cls.__mro__ if each.__module__.startswith("torchmetrics.classification")]
    forms = ("binary", "multiclass", "multilabel")
    return next((form for name in names for form in forms if name.lower().startswith(form)), None)


def _in_family(cls: type, *families: str) -> bool:
    return any(module.startswith(f"torchmetrics.{family}") for module in base_modules(cls) for family in families)


def _check_classes(batch: Predictions, advice: str) -> None:
    if batch.has_classes and batch.width > MAX_CONFUSION_CLASSES:
        raise UnsuitedMetricError(
            f"needs a confusion matrix, for at most {MAX_CONFUSION_CLASSES:,} classes, but there are "
            f"{batch.width:,}; {advice}"
        )


def _positive_probabilities(batch: Predictions, positive: int = 1) -> tuple[Tensor, Tensor]:
    probabilities, targets = batch.probabilities
    if batch.has_classes:
        return probabilities[:, positive], targets if positive else 1 - targets
    labelled = targets != IGNORE_INDEX
    probabilities, targets = probabilities[labelled], targets[labelled]
    return (probabilities, targets) if positive else (1 - probabilities, 1 - targets)


def _one_hot_maps(batch: Predictions) -> tuple[Tensor, Tensor]:
    """Return predicted and true masks [B, K, H, W]. An ignored pixel has no class in either."""
    if batch.kind != "segmentation":
        raise UnsuitedMetricError(f"is for a segmentation, but {batch.describe()}")
    labelled, classes = (batch.targets != IGNORE_INDEX).unsqueeze(1), batch.outputs.shape[1]
    maps = (batch.outputs.argmax(1), batch.targets.clamp(min=0))
    predicted, true = (one_hot(each, classes).movedim(-1, 1) * labelled for each in maps)
    return predicted, true


def _class_maps(batch: Predictions) -> tuple[Tensor, Tensor]:
    """Return predicted and true classes [B, H, W]."""
    if batch.kind != "segmentation" or (batch.targets == IGNORE_INDEX).any():
        raise UnsuitedMetricError("takes input_format: index only for masks without -100; leave that option out")
    return batch.outputs.argmax(1), batch.targets


class _MeanWhereDefined(torchmetrics.Metric):
    """The mean of a ranking metric over the classes that have positive and negative samples; nan if none has.

    torchmetrics counts 0 for the others, so one class that the validation set lacks would lower a perfect score.
    """

    higher_is_better = True
    counts: Tensor

    def __init__(self, by_class: torchmetrics.Metric, *, weighted: bool) -> None:
        super().__init__()
        self.by_class, self.weighted = by_class, weighted
        width = getattr(by_class, "num_classes", getattr(by_class, "num_labels", 1))
        self.add_state("counts", torch.zeros(2, width, dtype=torch.int64), "sum")

    def update(self, probabilities: Tensor, targets: Tensor) -> None:
        self.by_class.update(probabilities, targets)
        if probabilities.dim() > targets.dim():
            positives = targets.bincount(minlength=self.counts.shape[1])
            self.counts += torch.stack([positives, len(targets) - positives])
        else:
            self.counts += torch.stack([(targets == 1).sum(0), (targets == 0).sum(0)]).reshape(2, -1)

    def compute(self) -> Tensor:
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # about the classes that are left out
            values = self.by_class.compute().reshape(-1).double()
        defined = (self.counts > 0).all(0)
        weights = (self.counts[0] if self.weighted else defined)[defined]
        mean: Tensor = (values[defined] * weights).sum() / weights.sum()
        return mean
