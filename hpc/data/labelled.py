"""Targets that count in loss and accuracy: all but padding and missing labels, which are -100 as in torch."""

from typing import Any

from structlearn.hpc.data import constant
from structlearn.hpc.data.dataset import DataSet, Part, Samples
from structlearn.hpc.data.objects import Objects
from structlearn.regularizers.smoothing import IGNORED


def labelled_fraction(samples: Samples) -> float:
    """Return the fraction of the targets that are not ignored."""
    if not len(samples):
        return 1.0
    if isinstance(samples, Part):
        targets = samples.targets
        return 1.0 if targets.is_floating_point() else 1 - int((targets == IGNORED).sum()) / targets.numel()
    if isinstance(samples, Objects) and samples.origin.labelled is not None:
        return float(samples.origin.labelled[samples.places].mean())
    return 1.0 if samples.strata is None else float((samples.strata != IGNORED).mean())


def constant_without(dataset: DataSet, ignored_class: int) -> dict[str, dict[str, Any]]:
    """Return the result of ``DataSet.constant`` for a loss that ignores one of the classes."""
    found = {}
    for name, part in (("valid", dataset.valid), ("test", dataset.test)):
        classes = part.targets.numpy() if isinstance(part, Part) else part.strata
        if classes is not None and len(part):
            found[name] = constant.of_classes(classes[classes != ignored_class])
    return found
