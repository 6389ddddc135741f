"""The relative L2 error, ||output - target|| / ||target||, of each field of each sample: a loss and a metric."""

import torch
from torch import Tensor
from torch.linalg import vector_norm

from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.data.standardization import TargetScaler, field_dim
from structlearn.hpc.runtime.errors import RunError


def as_fields(values: Tensor, axis: ChannelAxis) -> Tensor:
    """Return a batch as (samples, fields, points). Without a declared axis, or with only one, a sample is one field."""
    dim = field_dim(values.dim(), axis) if axis is not None and values.dim() > 2 else None
    return values.reshape(len(values), 1, -1) if dim is None else values.movedim(dim, 1).flatten(2)


def relative_l2_sums(outputs: Tensor, targets: Tensor, axis: ChannelAxis) -> Tensor:
    """Return [the sum of the relative errors, their number] for a batch in float64.

    A missing target (nan) is in neither norm. A field of the norm 0 has no relative error, and is left out: any finite
    value in its place would depend on the unit.
    """
    errors = (outputs - targets).masked_fill(targets.isnan(), 0.0)
    norms = _known_norms(targets, axis)
    counted = norms > 0
    ratios = vector_norm(as_fields(errors, axis), dim=2) / norms.where(counted, 1.0)
    return torch.stack([(ratios * counted).sum(), counted.sum(dtype=ratios.dtype)])


def _known_norms(targets: Tensor, axis: ChannelAxis) -> Tensor:
    norms: Tensor = vector_norm(as_fields(targets.masked_fill(targets.isnan(), 0.0), axis), dim=2)
    return norms


class RelativeL2Loss:
    """The mean relative L2 error in the targets' original units. It does not synchronize with the device.

    It computes in float64, because the squares of values such as 1e20 or 1e-24 lie outside the range of float32.

    Args:
        scaler: by which outputs and targets are standardized, on their device; None: they are not.
        axis: that of the fields in a sample's targets.
    """

    def __init__(self, scaler: TargetScaler | None, axis: ChannelAxis) -> None:
        self._scaler, self._axis = scaler, axis

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of a batch; 0 if no field counts. Raises RunError if the shapes differ."""
        if outputs.shape != targets.shape:
            raise RunError(
                f"model: its outputs have the shape {tuple(outputs.shape)}, but the targets are "
                f"{tuple(targets.shape)}; change one of them"
            )
        predicted = outputs.double() if self._scaler is None else self._scaler.restore(outputs)
        total, count = relative_l2_sums(predicted, self._original(targets), self._axis)
        return torch.div(total, count.clamp(min=1)).to(torch.promote_types(outputs.dtype, torch.float32))

    def count(self, targets: Tensor) -> Tensor:
        """Return the denominator of a batch's mean, float64."""
        return (_known_norms(self._original(targets), self._axis) > 0).sum(dtype=torch.float64)

    def _original(self, targets: Tensor) -> Tensor:
        return targets.double() if self._scaler is None else self._scaler.restore_targets(targets)
