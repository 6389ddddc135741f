"""Start from a model that was pruned: the new model takes its widths, which no configuration can express."""

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor, nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.methods.build_model import (
    WIDTHS_KEY,
    apply_saved_plan,
    first_units,
    pretrained_path,
    structure_before_methods,
)
from structlearn.hpc.methods.pretrained.load_weights import PretrainedWeights, without_added_norms
from structlearn.hpc.run_folder import WIDTHS_FILE
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.models.layer_matching import LayerMatching
from structlearn.structure import Structure
from structlearn.structure.residual_blocks import is_inside
from structlearn.training.model_analysis import ModelAnalysis


def inherit_widths(
    config: Config,
    model: nn.Module,
    inputs: Any,
    pretrained: PretrainedWeights | None,
    comm: Communicator,
    analysis: ModelAnalysis,
) -> dict[str, Any]:
    """Narrow a new model to the widths of ``model.weights``, and return the entries for the run's metadata. Collective.

    Args:
        config: the run.
        model: the model, before weights are loaded and methods change it.
        inputs: an example of its inputs.
        pretrained: the weights; None if there are none, or the run resumes from a checkpoint.
        comm: the ranks.
        analysis: traces the model.
    """
    trace = partial(
        analysis.structure, "structure before narrowing", model, partial(structure_before_methods, model, inputs)
    )
    path, widths = Path(config.run_dir, WIDTHS_FILE), dict[str, int]()
    if pretrained is not None and _may_be_narrower(pretrained):
        saved_weights = pretrained.tensors[0]
        trained = without_added_norms(model.state_dict(), LayerMatching(model, saved_weights).rename(saved_weights))
        widths = _narrower_widths(trace(), trained)
    elif pretrained is None and pretrained_path(config.model) is not None:
        saved = json.loads(path.read_bytes()) if comm.rank == 0 and path_exists(path) else {}
        widths = comm.all_gather(saved, "hear the widths to start from")[0]
    if pretrained is not None and comm.rank == 0:
        path.unlink(missing_ok=True)  # of a start that failed before its first checkpoint
        if widths:
            write_atomically(path, json.dumps(widths))
    if widths:
        apply_saved_plan(trace(), first_units(widths))
    return {WIDTHS_KEY: widths} if widths or config.removes_units else {}


def _may_be_narrower(pretrained: PretrainedWeights) -> bool:
    """Return whether units may have been removed."""
    return WIDTHS_KEY in (pretrained.about or {})


def _narrower_widths(structure: Structure, trained: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the width that the trained tensors have for each set, where it is less than the model's; 0 if removed."""
    names, widths, found = list(structure.widths), structure.widths, dict[str, int]()
    set_of_unit = np.repeat(np.arange(len(names)), list(widths.values()))
    emptied = {name for name, each in trained.items() if isinstance(each, Tensor) and not each.numel()}
    blocks = structure.blocks.items()
    removed = {one for name, block in blocks if any(is_inside(each, name) for each in emptied) for one in block.sets}
    for axis in (each for each in structure.axes if each.tensor not in emptied):
        tensor, sets = trained.get(axis.tensor), np.unique(set_of_unit[axis.units])
        if tensor is not None and axis.axis < tensor.dim() and axis.units.min() >= 0 and len(sets) == 1:
            name = names[sets[0]]
            found.setdefault(name, widths[name] * tensor.shape[axis.axis] // len(axis.units))
    return {name: width for name, width in found.items() if 0 < width < widths[name]} | dict.fromkeys(
        sorted(removed), 0
    )
