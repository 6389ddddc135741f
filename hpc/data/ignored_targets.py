"""The fraction of targets that count in loss and accuracy. Padding and missing labels are -100, as in torch."""

from structlearn.hpc.data.custom.map_style import MapStyleSamples
from structlearn.hpc.data.dataset import Samples, TensorSamples
from structlearn.regularizers.label_smoothing import IGNORE_INDEX


def labelled_fraction(samples: Samples) -> float:
    """Return the fraction of the targets that are not ignored."""
    if not len(samples):
        return 1.0
    if isinstance(samples, TensorSamples):
        targets = samples.targets
        return 1.0 if targets.is_floating_point() else 1 - int((targets == IGNORE_INDEX).sum()) / targets.numel()
    if isinstance(samples, MapStyleSamples) and samples.origin.labelled is not None:
        return float(samples.origin.labelled[samples.indices].mean())
    return 1.0 if samples.strata is None else float((samples.strata != IGNORE_INDEX).mean())
