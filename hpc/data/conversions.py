"""Which halves of a batch a run converts: the inputs belong to the model, and the targets to the loss."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple, Self

import torch

_KEY: Final = "conversions"


class Conversions(NamedTuple):
    """What happens to custom data between their collation and the model or the loss. Other data have the defaults.

    Attributes:
        inputs: ``data.convert_inputs``.
        targets: ``data.convert_targets``.
        keeps_float64: whether float64 is not rounded to float32, because the model's parameters have that type.
    """

    inputs: bool = True
    targets: bool = True
    keeps_float64: bool = False

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> Self:
        """Return those of a dataset's details, or of a finished run's metadata."""
        return cls(**metadata.get(_KEY, {}))

    def metadata(self) -> dict[str, Any]:
        """Return the keys for ``DataSet.metadata``."""
        return {} if self == CONVERT_ALL else {_KEY: self._asdict()}

    @property
    def float_type(self) -> torch.dtype:
        """The type that float64 becomes."""
        return torch.float64 if self.keeps_float64 else torch.float32

    @property
    def target_type(self) -> torch.dtype | None:
        """The type in which the loss gets floating targets; None: in their own."""
        return self.float_type if self.targets else None


CONVERT_ALL: Final = Conversions()
