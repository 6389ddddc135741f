"""Which axis of a sample has its fields, such as velocity and pressure, so that each gets its own statistics."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Self

import torch
from torch import Tensor

from structlearn.hpc.config.data_files.channel_axis import MAX_COLOR_CHANNELS, has_channels_last
from structlearn.hpc.config.sections.data import CustomData, DataConfig, Tabular
from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.data.channels_first import MOVED_KEY
from structlearn.hpc.data.input_conversion import value_range
from structlearn.hpc.data.prior_training import PriorTraining
from structlearn.hpc.data.reading.lazy_rows import Rows
from structlearn.hpc.data.standardization import TargetScaler, mean_std
from structlearn.hpc.runtime.errors import ConfigError

TARGET_AXIS_KEY: Final = "target_axis"
"""Key in a dataset's metadata: ``data.channel_axis`` as it applies to the targets; absent if that is null."""
_INSPECTED_VALUES: Final = 1 << 20
_MAX_FIELDS: Final = 16
"""A longer axis between two others is taken for one of the grid, whose boundary may hardly vary."""
_MIN_DEVIATION: Final = 0.01
"""A field whose standardized values vary less than this is lost beside the others."""


@dataclass(frozen=True)
class FieldLayout:
    """The axes of the fields, and the statistics that follow from them.

    Attributes:
        input_axis: ``data.channel_axis`` for the inputs, as the model gets them.
        target_axis: the same for the targets.
        is_checked: whether samples are refused that need an axis and have none. A begun run keeps its statistics.
        is_scaling_optional: whether the user has chosen to scale the inputs. Those of a file always are.
        has_images: whether the inputs are known to be images with their channels first.
        recorded_std: the deviations of the targets with which the run has begun.
    """

    input_axis: ChannelAxis = None
    target_axis: ChannelAxis = None
    is_checked: bool = False
    is_scaling_optional: bool = False
    has_images: bool = False
    recorded_std: Tensor | None = None

    @classmethod
    def from_config(cls, config: DataConfig, details: Mapping[str, Any], prior: PriorTraining) -> Self:
        """Return the layout that a section ``data`` declares, given the `details` of what its reader has found."""
        if not isinstance(config, CustomData | Tabular):
            return cls()
        axis, has_images = config.channel_axis, MOVED_KEY in details
        input_axis = 0 if has_images and isinstance(axis, int) else axis
        is_new = not prior.resumed and prior.evaluated is None
        scaler = (prior.recorded or {}).get("targets")
        recorded_std = torch.tensor(scaler["std"], dtype=torch.float64) if scaler else None
        return cls(input_axis, axis, is_new, isinstance(config, CustomData), has_images, recorded_std)

    def for_samples(self, inputs: Any, targets: Any) -> Self:
        """Return the layout for some samples. Targets of the inputs' shape without its channels are one field."""
        if not isinstance(self.input_axis, int) or not isinstance(inputs, Rows) or not isinstance(targets, Rows):
            return self
        grid = list(inputs.shape[1:])
        if len(grid) < 2 or not -len(grid) <= self.input_axis < len(grid):
            return self
        del grid[self.input_axis]
        return replace(self, target_axis="none") if list(targets.shape[1:]) == grid else self

    def metadata(self) -> dict[str, Any]:
        """Return the keys for ``DataSet.metadata``."""
        return {} if self.target_axis is None else {TARGET_AXIS_KEY: self.target_axis}

    def measure_inputs(self, inputs: Rows) -> tuple[Tensor, Tensor]:
        """Return the mean and standard deviation of each field. Raises ConfigError if the fields are in doubt."""
        mean, std = mean_std(inputs, self.input_axis)
        if self.input_axis is None and not self.has_images:
            self._check(inputs, std, "inputs")
        return mean, std

    def fit_scaler(self, targets: Rows) -> TargetScaler:
        """Return the scaler of each field. Raises ConfigError if the fields are in doubt."""
        scaler = TargetScaler.fit(targets, self.target_axis)
        if self.target_axis is None:
            self._check(targets, scaler.std, "targets")
        if self.recorded_std is not None and self.recorded_std.shape == scaler.std.shape:
            return replace(scaler, std=scaler.std.masked_fill(self.recorded_std == 1, 1))  # that of a constant target
        return scaler

    def _check(self, samples: Rows, std: Tensor, what: str) -> None:
        """Raise ConfigError if a deviation that was measured without a declared axis may be that of several fields."""
        shape = tuple(samples.shape[1:])
        if not self.is_checked or len(shape) < 2 or not samples.dtype.is_floating_point:
            return
        is_square = shape[-1] == shape[-2]
        inner = [axis for axis in range(2, len(shape) - is_square) if shape[axis - 1] <= _MAX_FIELDS]
        outer = [] if is_square else [1, 2] if len(shape) == 2 else [len(shape)] * (shape[-1] < shape[-2])
        if is_square and not inner:
            return
        some = samples[:: 1 + min(samples.shape.numel() // _INSPECTED_VALUES, len(samples) // 8)]
        has_short_axis = any(1 < some.shape[axis] <= MAX_COLOR_CHANNELS for axis in outer)
        looks_like_fields = has_short_axis or (not is_square and has_channels_last(shape))
        by_shape = self.is_scaling_optional and looks_like_fields and value_range(some.nan_to_num()) is None
        if by_shape or any(_has_flattened_field(some.double() / std, axis) for axis in inner + outer):
            raise ConfigError(
                f"data.channel_axis: the {what} of a sample have the shape {shape}, and are standardized, but it is "
                f"not known which axis has their fields or channels; give 0 for the first axis, -1 for the last, or "
                f"none if they are one field"
            )


def _has_flattened_field(scaled: Tensor, axis: int) -> bool:
    """Return whether the values at one index of an axis vary, but hardly so after their division by the deviation."""
    fields = scaled.movedim(axis, 0).flatten(1)
    deviations = (fields - fields.nanmean(1, keepdim=True)).square().nanmean(1).sqrt()
    varies = deviations > 1e-12 * fields.abs().nanmean(1)  # more than by the rounding of the mean
    return bool((varies & (deviations < _MIN_DEVIATION)).any())
