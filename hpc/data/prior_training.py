"""What a model has already been trained on. Data that are read for it must stay consistent with that."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Self

import torch
from torch import Tensor

from structlearn.hpc.config.sections.data import CustomData, DataConfig
from structlearn.hpc.config.sections.data_common import default_normalize, used_normalize
from structlearn.hpc.data.image_preprocessing import Zca
from structlearn.hpc.data.sample_history import SampleHistory
from structlearn.hpc.data.standardization import TargetScaler

Scaling = tuple[Tensor, Tensor]
"""Mean and standard deviation."""
MAX_SCALE_RATIO: Final = 20.0
"""Unnamed inputs that are typically this many times larger or smaller than before count as different quantities."""


@dataclass(frozen=True, eq=False)
class PretrainedData:
    """The data that the weights of ``model.weights``, or a teacher, were trained on.

    A run inherits their split and columns. From its weights it also inherits the input scaling and the class names.

    Attributes:
        source: the run's folder or the exported file, for messages.
        metadata: the result of ``DataSet.metadata`` in that run, with the key ``split``.
        history: the samples that the weights have seen; None if unknown.
        scaler: the standardization of the model's outputs, if it could not be folded into the last layer.
        key: the key that names the source, for messages.
    """

    source: str
    metadata: Mapping[str, Any]
    history: SampleHistory | None = None
    scaler: TargetScaler | None = None
    key: str = "model.weights"

    def data_seed(self, config: DataConfig) -> int | None:
        """Return the seed that the earlier data function has got; None unless both runs have such a function."""
        both_custom = isinstance(config, CustomData) and ":" in self.metadata["name"]
        seed: int | None = self.metadata["split"].get("data_seed") if both_custom else None
        return seed

    def input_scaling(
        self, config: DataConfig, configured: Scaling, measured: Scaling, columns: list[str]
    ) -> tuple[Tensor, Tensor, tuple[str, ...]]:
        """Return the mean and standard deviation that scale the new run's inputs, and notes for the user.

        Args:
            config: the ``data`` section of the new run.
            configured: the scaling that this section alone would give.
            measured: mean and standard deviation of the inputs.
            columns: names of the inputs, if the data are a table.
        """
        mean, std = configured
        if not self.metadata["input_type"].startswith("float"):  # tokens
            return mean, std, ()
        old_mean, old_std = torch.tensor(self.metadata["mean"]).float(), torch.tensor(self.metadata["std"]).float()
        old_columns = self.metadata.get("columns", [])
        renamed = _has_names(columns) and _has_names(old_columns) and columns != old_columns
        if self.has_scaling(mean, std) and not renamed:
            return mean, std, ()
        if _is_unscaled(mean, std) and _is_unscaled(old_mean, old_std):  # bytes in one run, floats in the other
            now_bytes = float(std) == 255
            if now_bytes or float(torch.maximum(*measured).median()) < 255 / MAX_SCALE_RATIO:  # or from 0 to 1
                note = (
                    f"model.weights: bytes are divided by 255, but {self.source} took its inputs as they were; if "
                    f"those were from 0 to 255, return float32"
                )
                return mean, std, (note,) if now_bytes and "input_range" not in self.metadata else ()
        if obstacle := self._scaling_obstacle(config, *measured, old_mean, old_std, columns):
            return mean, std, (f"model.weights: inputs are not scaled as in {self.source}: {obstacle}",)
        if renamed:
            same = torch.tensor([new == old for new, old in zip(columns, old_columns, strict=True)])
            first = int((~same).nonzero()[0])
            note = (
                f"model.weights: {int((~same).sum())} of the columns are not those of {self.source} and are matched by "
                f"position ({columns[first]!r} for {old_columns[first]!r}); these inputs are scaled by their own "
                f"statistics. If they hold the same quantities, give them the same names"
            )
            return torch.where(same, old_mean, mean), torch.where(same, old_std, std), (note,)
        return old_mean, old_std, (f"model.weights: inputs are scaled as in {self.source}",)

    def has_scaling(self, mean: Tensor, std: Tensor) -> bool:
        """Return whether the weights' inputs were scaled by this mean and standard deviation."""
        old_mean, old_std = torch.tensor(self.metadata["mean"]).float(), torch.tensor(self.metadata["std"]).float()
        return _equal_values(mean, old_mean) and _equal_values(std, old_std)

    def target_scaling(self, scaler: TargetScaler | None, labels: Sequence[str]) -> TargetScaler | None:
        """Return the standardization of the new run's targets: its own, unless the weights cannot be adapted to it."""
        if (
            scaler is None
            or self.scaler is None
            or list(labels) != self.metadata.get("target_names", self.metadata["labels"])
        ):
            return scaler
        return self.scaler if self.scaler.mean.shape == scaler.mean.shape else scaler

    def _scaling_obstacle(
        self, config: DataConfig, mean: Tensor, std: Tensor, old_mean: Tensor, old_std: Tensor, columns: list[str]
    ) -> str:
        """Return why the earlier scaling cannot be used; empty if it can."""
        if used_normalize(config) not in ("channel", default_normalize(config)):
            return "data.normalize asks for another scaling; leave it out to keep that of the weights"
        if mean.dim() and old_mean.dim() and mean.shape != old_mean.shape:
            return f"its samples have the shape {tuple(self.metadata['input_shape'])}"
        if config.facts.inputs == "images" and config.name == self.metadata["name"]:  # pixels in the same units
            return ""
        if not (_has_names(columns) and _has_names(self.metadata.get("columns", []))):
            spread, offset = float((std / old_std).median()), float(((mean - old_mean) / old_std).abs().median())
            if _is_unscaled(old_mean, old_std):
                return "" if max(spread, offset) < MAX_SCALE_RATIO else "it did not scale them, and these are large"
            if max(spread, 1 / spread, offset) > MAX_SCALE_RATIO:
                return "their values are of another magnitude"
        return ""


def _equal_values(new: Tensor, old: Tensor) -> bool:
    return (new.shape == old.shape or not new.dim() or not old.dim()) and bool((new == old).all())


def _is_unscaled(mean: Tensor, std: Tensor) -> bool:
    return not mean.dim() and float(mean) == 0 and float(std) in {1, 255}


def _has_names(columns: list[str]) -> bool:
    return not all(map(str.isdecimal, columns))


@dataclass(frozen=True)
class PriorTraining:
    """The training that a model has had before its data are read.

    | the data are read for | prior training |
    |---|---|
    | a new run from scratch | ``NO_PRIOR_TRAINING`` |
    | a new run from ``model.weights`` | ``PriorTraining(pretrained)`` |
    | a run that resumes, or whose split is reproduced | ``PriorTraining(pretrained, resumed=True, classes=...)`` |
    | the evaluation of a finished model on any data | ``PriorTraining.for_evaluation(metadata)`` |

    Attributes:
        pretrained: the data of the weights that the run starts from. Their split, columns, class names and scaling
            are kept as far as they suit the new data.
        resumed: whether the run has trained on these very data, so that a table's classes are not questioned again.
        classes: classes that the model is known to have. If -100 is among them, custom data keep it as a class.
        evaluated: ``DataSet.metadata`` of the training data of a model that is only evaluated. Unlike `pretrained`
            it is binding: inputs are encoded exactly as in training, and the classes may differ from part to part.
        zca: the whitening that the run has stored; None: it is inherited or fitted, if the data ask for one.
        outputs: the number of the model's outputs, if it is known before the data are read.
        recorded: ``DataSet.metadata`` that the run has stored, whose collate functions, pixel ranges and decimal
            mark hold, as do its columns and what it has left out of its splits.
        teachers: the data of the runs that teach it, or from which its given model was loaded.
    """

    pretrained: PretrainedData | None = None
    resumed: bool = False
    classes: Collection[str] = ()
    evaluated: Mapping[str, Any] | None = None
    zca: Zca | None = None
    outputs: int | None = None
    recorded: Mapping[str, Any] | None = None
    teachers: tuple[PretrainedData, ...] = ()

    @classmethod
    def for_evaluation(cls, metadata: Mapping[str, Any]) -> Self:
        """Return the prior training of a finished model, given the metadata of its training data."""
        return cls(classes=metadata["labels"], evaluated=metadata, outputs=len(metadata["labels"]))

    @property
    def sources(self) -> tuple[PretrainedData, ...]:
        """The data of all earlier trainings that the model learns from, those of its weights first."""
        return self.teachers if self.pretrained is None else (self.pretrained, *self.teachers)

    def data_seed(self, config: DataConfig, seed: int) -> int:
        """Return the seed for reading the data. A custom function may draw samples, or its own split, from it."""
        seeds = (source.data_seed(config) for source in self.sources)
        if isinstance(config, CustomData) and config.test_seed is not None:
            seed = config.test_seed
        return next((each for each in seeds if each is not None), seed)

    def has_begun_without(self, key: str) -> bool:
        """Return whether the run has begun, and has not recorded the change of its splits that this key stands for."""
        return self.resumed and self.recorded is not None and key not in self.recorded

    @property
    def pretrained_metadata(self) -> Mapping[str, Any]:
        """``DataSet.metadata`` of the pretrained weights' data; empty without such weights."""
        return self.pretrained.metadata if self.pretrained else {}


NO_PRIOR_TRAINING: Final = PriorTraining()
