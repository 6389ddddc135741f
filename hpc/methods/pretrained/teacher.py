"""Load the teacher of ``distill`` from another run or from the user's function, and adapt it to this run's data."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from structlearn import methods
from structlearn.arguments.signatures import read_signature
from structlearn.hpc.comm.communicator import Communicator, find_differing_ranks
from structlearn.hpc.config.checks.pretrained_checks import names_function
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.user_code import describe_user_error, load_user_object
from structlearn.hpc.data.channels_first import MOVED_KEY
from structlearn.hpc.data.dataset import DataSet
from structlearn.hpc.data.image_preprocessing import ImageSteps
from structlearn.hpc.data.prior_training import PretrainedData
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.methods.final_model import FinishedRun, load_finished_run
from structlearn.hpc.methods.pretrained.data_inheritance import sample_history
from structlearn.hpc.methods.pretrained.model_origin import check_origins
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.methods.method import Method
from structlearn.rebuild.transformers_models import disable_hub_kernels
from structlearn.regularizers.class_order import are_named, class_names, match_classes
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.model_outputs import find_logits
from structlearn.torch_utils.restore_state import current_device, preserve_rng_state, seed_generators
from structlearn.torch_utils.seeding import seed_for
from structlearn.torch_utils.state_tree import without_unstorable_metadata

Affine = tuple[Tensor, Tensor]
"""A scale and a shift."""


def read_teacher_data(config: Config) -> tuple[PretrainedData, ...]:
    """Return the data of the runs that teach a new run, if their samples are known.

    Raises:
        ConfigError: a teacher cannot be loaded.
    """
    found = []
    for number, method in _distillations(config):
        key, given = f"regularizers.{number}.teacher", str(method.teacher)
        if names_function(given):
            continue
        with preserve_rng_state(current_device()):
            finished = _load_run(key, given)
            history = sample_history(Path(given), finished.data, finished.config, config.data)
        if history is not None:
            found.append(PretrainedData(given, finished.data, history, key=key))
    return tuple(found)


def _distillations(config: Config) -> Iterator[tuple[int, methods.distill]]:
    for number, method in enumerate(config.regularizers):
        if isinstance(method, methods.distill):
            yield number, method


def _load_run(key: str, given: str) -> FinishedRun:
    try:
        return load_finished_run(Path(given), plain=False)
    except (ConfigError, RunError) as error:
        raise ConfigError(f"{key}: {error}") from error


def distillation_methods(config: Config, dataset: DataSet, comm: Communicator) -> dict[str, Method]:
    """Return the run's ``distill`` with its loaded teacher, by its key; nothing if it has none. Collective.

    Raises:
        ConfigError: the teacher cannot be loaded, was trained for other data, or differs between the ranks.
    """
    found: dict[str, Method] = {}
    for number, each in _distillations(config):
        key, given = f"regularizers.{number}.teacher", str(each.teacher)
        with preserve_rng_state(current_device()):
            if names_function(given):
                teacher = _from_function(key, given, dataset, config.seed)
                check_origins(config, dataset, teacher, key)
            else:
                teacher = _from_run(key, given, dataset)
        state = without_unstorable_metadata(teacher.state_dict())
        others = find_differing_ranks(comm, state_checksum(state.values()), "compare the teachers")
        if others:
            raise ConfigError(
                f"{key}: {given} gives other weights on rank(s) {others} than on rank 0; make the copies on their "
                f"machines alike"
            )
        found[f"regularizers.{number}.name"] = replace(each, teacher=teacher)
    return found


def _from_function(key: str, given: str, dataset: DataSet, seed: int) -> nn.Module:
    """Return the model of a function. It takes this run's inputs, and predicts a regression in the targets' units."""
    function, sizes = load_user_object(key, given), {"input_shape": dataset.input_shape, "outputs": dataset.outputs}
    taken: dict[str, Any] = {}
    with suppress(TypeError, ValueError):  # some C functions have no signature
        taken = {name: value for name, value in sizes.items() if name in read_signature(function).parameters}
    seed_generators(current_device(), seed_for(seed, "teacher"))
    try:
        teacher = function(**taken)
    except Exception as error:
        raise ConfigError(
            f"{key}: {given} failed: {describe_user_error(error)}; name a function that "
            f"returns a model, and takes no arguments but input_shape and outputs"
        ) from error
    if not isinstance(teacher, nn.Module):
        raise ConfigError(f"{key}: {given} returned {type(teacher).__name__}, but a torch.nn.Module is needed")
    disable_hub_kernels(teacher)
    if class_names(teacher) and are_named(dataset.labels):
        teacher = copy_model(teacher, predicts=True)
        match_classes(teacher, dataset.labels)
        _forget_class_names(teacher)
    return _adapted(teacher, None, _target_conversion(None, dataset.scaler))


def _from_run(key: str, given: str, dataset: DataSet) -> nn.Module:
    """Return the selected model of a run, as that run evaluated it, for this run's scaling of inputs and targets."""
    finished = _load_run(key, given)
    if mismatch := _data_mismatch(finished, dataset):
        raise ConfigError(f"{key}: {given} {mismatch}; give a teacher that was trained on data like this run's")
    inputs = _conversion(_input_scaling(dataset.metadata()), _input_scaling(finished.data))
    _forget_class_names(finished.model)
    return _adapted(finished.model, inputs, _target_conversion(finished.scaler, dataset.scaler))


def _forget_class_names(teacher: Any) -> None:
    """Keep a teacher that has the data's order from being matched with the names that the student was built with."""
    count = len(class_names(teacher))
    if count:
        teacher.config.id2label = {index: f"LABEL_{index}" for index in range(count)}


def _data_mismatch(finished: FinishedRun, dataset: DataSet) -> str:
    """Return in what a run's data differ from these, so that its model cannot teach; empty if it can."""
    theirs, ours = finished.data, dataset.metadata()
    if finished.config.task is not None:
        return "has a custom task, so that the meaning of its outputs is not known"
    if theirs["task"] != ours["task"]:
        return f"was trained for a {theirs['task']} task, and this is a {ours['task']} task"
    for field, what in (
        ("labels", "outputs"),
        ("target_names", "targets"),
        ("columns", "input columns"),
        ("input_names", "input columns"),
    ):
        if field in theirs and field in ours and list(theirs[field]) != list(ours[field]):
            return f"has other {what}: {_first_difference(list(theirs[field]), list(ours[field]))}"
    return _input_mismatch(finished, dataset)


def _input_mismatch(finished: FinishedRun, dataset: DataSet) -> str:
    """Return why these inputs cannot be converted to those of a run; empty if they can."""
    theirs, ours = finished.data, dataset.metadata()
    if not _is_whitened_alike(finished, dataset):
        return (
            f"takes inputs after {ImageSteps.from_metadata(theirs).describe()}, with the statistics of its own "
            f"training samples, and this run has other steps or statistics"
        )
    shapes = [_input_scaling(each)[0].shape for each in (theirs, ours)]
    only_one_moved = (MOVED_KEY in theirs) != (MOVED_KEY in ours)
    if only_one_moved and list(theirs["input_shape"]) != ours["input_shape"]:
        return (
            f"takes inputs of the shape {tuple(theirs['input_shape'])}, and these have {dataset.input_shape}, under "
            f"another data.move_channels"
        )
    if all(shapes) and shapes[0] != shapes[1]:
        return f"takes inputs of the shape {tuple(theirs['input_shape'])}, and these have {dataset.input_shape}"
    return ""


def _is_whitened_alike(finished: FinishedRun, dataset: DataSet) -> bool:
    """Return whether both runs agree in contrast normalization and ZCA, which no rescaling can convert."""
    theirs, ours = finished.preprocessing, dataset.preprocessing
    if not any(side is not None and side.steps.mixes_pixels for side in (theirs, ours)):
        return True
    if theirs is None or ours is None or not ours.has_values_of(finished.data):
        return False
    return theirs.zca is None or ours.zca is None or torch.allclose(theirs.zca.matrix, ours.zca.matrix, atol=1e-4)


def _first_difference(theirs: list[Any], ours: list[Any]) -> str:
    if len(theirs) != len(ours):
        return f"{len(theirs)}, and this run has {len(ours)}"
    return next(
        f"{one!r} where this run has {other!r}" for one, other in zip(theirs, ours, strict=True) if one != other
    )


# --- other scalings of inputs and targets ------------------------------------------------------------------


def _input_scaling(about: Mapping[str, Any]) -> tuple[Tensor, Tensor]:
    return torch.tensor(about["mean"], dtype=torch.float64), torch.tensor(about["std"], dtype=torch.float64)


def _target_conversion(source: TargetScaler | None, target: TargetScaler | None) -> Affine | None:
    unscaled = torch.zeros((), dtype=torch.float64), torch.ones((), dtype=torch.float64)
    return _conversion(*(unscaled if each is None else (each.mean, each.std) for each in (source, target)))


def _conversion(source: tuple[Tensor, Tensor], target: tuple[Tensor, Tensor]) -> Affine | None:
    """Return the map between two standardizations, each a mean and a standard deviation; None if they are equal."""
    scale, shift = source[1] / target[1], (source[0] - target[0]) / target[1]
    return None if bool((scale == 1).all() and (shift == 0).all()) else (scale.float(), shift.float())


def _adapted(teacher: nn.Module, inputs: Affine | None, outputs: Affine | None) -> nn.Module:
    return teacher if inputs is None and outputs is None else RescaledTeacher(teacher, inputs, outputs)


class RescaledTeacher(nn.Module):
    """A model between two affine maps: of its first argument, and of its outputs.

    Args:
        model: the model.
        inputs: the map of its input; None: there is none.
        outputs: the map of its outputs; None: there is none.
    """

    inputs: Tensor | None
    outputs: Tensor | None

    def __init__(self, model: nn.Module, inputs: Affine | None, outputs: Affine | None) -> None:
        super().__init__()
        self.model = model
        for name, affine in (("inputs", inputs), ("outputs", outputs)):
            self.register_buffer(name, None if affine is None else torch.stack(torch.broadcast_tensors(*affine)))

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Return the model's outputs, in the student's units."""
        if self.inputs is not None:
            args = (args[0] * self.inputs[0] + self.inputs[1], *args[1:])
        output = self.model(*args, **kwargs)
        if self.outputs is None or (logits := find_logits(output)) is None:
            return output
        return logits * self.outputs[0] + self.outputs[1]
