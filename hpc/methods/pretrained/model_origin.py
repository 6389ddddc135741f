"""Let a model from ``structlearn.load`` remember its run's samples, so that no other run is scored on them."""

from pathlib import Path
from typing import Any, Final, Self

from torch import nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.sample_hashing import CHANCE_SHARE
from structlearn.hpc.data.sample_probes import has_trained_inputs
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.runtime.object_names import ORIGINS_NAME, find_object

_ATTRIBUTE: Final = "_structlearn_origin"


class _Origin(str):
    """An empty text that carries a run's data. Copies of a module keep them, but a file gets only the text."""

    __slots__ = ("data",)
    data: PretrainedData

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        return self

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        return str, ()


def mark_origin(model: nn.Module, data: PretrainedData) -> None:
    """Mark each layer with parameters, since a user may take only some of them."""
    origin = _Origin()
    origin.data = data
    for module in model.modules():
        if next(module.parameters(recurse=False), None) is not None:
            vars(module)[_ATTRIBUTE] = origin


def find_origins(model: nn.Module) -> list[PretrainedData]:
    """Return the data of the runs that a model has layers of."""
    marks = (vars(module).get(_ATTRIBUTE) for module in model.modules())
    return list(dict.fromkeys(mark.data for mark in marks if isinstance(mark, _Origin)))


def check_origins(config: Config, dataset: DataSet, model: nn.Module, key: str) -> None:
    """Raise ConfigError if a new run has held out samples that a model from the user's function was trained on.

    The function is called after the split, which could not follow that model. `key` takes its run's folder instead.
    """
    followed = [given.history for given in find_object(ORIGINS_NAME) or ()]
    tolerated = 0.0 if dataset.train.is_stream else CHANCE_SHARE  # a stream's history has only its first samples
    held = (dataset.valid, dataset.test, *dataset.test_sets.values())
    for origin in find_origins(model):
        if origin.history is None or origin.history in followed or is_resumable(Path(config.run_dir)):
            continue
        if any(has_trained_inputs(origin.history, part, compare_keys=True, tolerated=tolerated) for part in held):
            fault = (
                f"{key}: your function loads {origin.source}, which was trained on samples that this run would score"
            )
            refuse_overlap(config.data, fault, f"set {key} to that folder, so that the run follows its split")
