"""The fraction of targets that count in loss and accuracy. Padding and missing labels are -100, as in torch."""

from structlearn.hpc.data.dataset import Part, Samples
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
