"""Which layers a run's methods add or replace, where the user's code decides that.

The run records this in the description of its data. So it resumes and loads with the layers that it began with, and
loading needs neither its task nor its data.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.checks.model_checks import adds_batch_norms
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.model import CustomModel
from structlearn.hpc.files.checkpoints.run_checkpoints import read_begun_state
from structlearn.hpc.methods.task_inputs import TaskTrial
from structlearn.hpc.run_folder import is_resumable
from structlearn.hpc.task.custom_loss import build_custom_loss
from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.task_setup import has_plain_loss
from structlearn.methods.method import Setting
from structlearn.scala.batch_norm_trial import layers_unfit_for_batch_norm
from structlearn.tasks.batch_tree import Batch, map_tensors, split_batch
from structlearn.tasks.model_call import ModelCall
from structlearn.torch_utils.model_traits import model_traits
from structlearn.training.core import TrainingCore

_NORMS_KEY: Final = "without_batch_norm"
_HEAD_KEY: Final = "has_1d_or_3d_head"


def describe_layer_choices(training: TrainingCore) -> dict[str, Any]:
    """Return the entries for the description of the run's data."""
    choices = {
        _NORMS_KEY: list(training.setting.without_batch_norm or ()),
        _HEAD_KEY: model_traits(training.model).head_dimensions in {1, 3},
    }
    return {key: value for key, value in choices.items() if value}


def with_recorded_layers(setting: Setting, about: Mapping[str, Any]) -> Setting:
    """Return the setting in which methods give a model the layers of the run with this description."""
    return replace(
        setting, without_batch_norm=tuple(about.get(_NORMS_KEY, ())), skips_1d_and_3d_heads=not about.get(_HEAD_KEY)
    )


def choose_layers(
    setting: Setting,
    config: Config,
    model: nn.Module,
    call: ModelCall,
    task: TaskTrial | None,
    first_batch: Callable[[], Batch],
    device: torch.device,
    comm: Communicator,
) -> Setting:
    """Return the setting for a run's new model: as the run has begun, or as its loss on a batch shows. Collective."""
    is_custom = isinstance(config.model, CustomModel) or task is not None
    if not is_custom or not (adds_batch_norms(config) or config.optimizer.has_heads):
        return replace(setting, without_batch_norm=())
    shared = read_begun_state(config) if comm.rank == 0 and is_resumable(Path(config.run_dir)) else None
    begun = comm.all_gather(shared and shared["data"], "hear the layers that the run began with")[0]
    if begun:
        return with_recorded_layers(setting, begun)
    unfit: tuple[str, ...] = ()
    if adds_batch_norms(config) and not setting.is_pretrained(model):
        run = partial(_run_loss, config, call) if task is None else task.run
        unfit = layers_unfit_for_batch_norm(model, partial(run, batch=first_batch(), device=device), device)
    return replace(setting, without_batch_norm=tuple(comm.all_gather(unfit, "hear where no BatchNorm fits")[0]))


def _run_loss(config: Config, call: ModelCall, model: nn.Module, batch: Batch, device: torch.device) -> None:
    """Call a model, and a custom loss that gets its outputs untouched: the model may return its inputs with them."""
    batch = map_tensors(lambda tensor: tensor.to(device, copy=True), batch)
    outputs = call(model, batch)
    if has_plain_loss(config) and (loss := build_custom_loss(config.loss, device)) is not None:
        with preserve_loss_state(loss, device):
            loss(outputs, split_batch(batch)[1])
