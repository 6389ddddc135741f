"""The model of a run whose `answer` or `monitor` has changed since it trained.

Its checkpoint stores the model that the earlier rule has selected. The model of the last epoch can often be rebuilt
from the training state beside it. That of any other epoch is gone.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.optimizer import CustomOptimizer
from structlearn.hpc.files.checkpoints.manager import LoadedCheckpoint
from structlearn.hpc.locks.hdf5_unlocked import open_unlocked
from structlearn.hpc.methods.build_optimizer import build_optimizer
from structlearn.hpc.methods.loss_parameters import is_loss_parameter
from structlearn.hpc.methods.torch_state import load_model_state
from structlearn.hpc.run_folder import RECORD_FILE, RULE_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.runtime.path_checks import path_exists
from structlearn.interfaces.averaging_optimizer import LEAD
from structlearn.torch_utils.averaging_rules import load_average
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.torch_utils.state_tree import materialize


class ModelNotStoredError(Exception):
    """A checkpoint does not hold all that an epoch's model needs. The message says why."""


def stored_and_reported_epochs(run_dir: Path, shared: Mapping[str, Any], size_index: int | None) -> tuple[int, int]:
    """Return the epoch of a checkpoint's selected model, and the one whose scores the record reports.

    Args:
        run_dir: the run's folder.
        shared: the shared state of its last checkpoint.
        size_index: the position of a size before the last one; None for the run's final model.
    """
    if size_index is None:
        stored = int(shared["record"].get("answer", {}).get("epoch", 0)) or shared["place"]["epoch"]
    else:
        stored = int(shared["record"]["sizes"]["answer_epoch"][size_index])
    if not path_exists(run_dir / RULE_FILE):
        return stored, stored
    try:
        with open_unlocked(run_dir / RECORD_FILE) as file:
            reported = file.attrs["answer_epoch"] if size_index is None else file["sizes/answer_epoch"][size_index]
    except OSError, LookupError, RuntimeError:  # without a record, no scores contradict the model
        return stored, stored
    return stored, int(reported)


@torch.no_grad()
def load_last_model(model: nn.Module, config: Config, loaded: LoadedCheckpoint, *, is_above_size: bool) -> None:
    """Give a model that is pruned as at the run's end the weights with which the last epoch was evaluated.

    Of a custom optimizer it gets the training weights, which may be others.

    Raises:
        ModelNotStoredError: that takes the training data or the ranks.
    """
    if config.compute.shard > 1 or (loaded.world_size > 1 and "network" not in loaded.shared):
        raise ModelNotStoredError("its ranks have stored only their own weights")
    ranks = [loaded.read_rank_state(rank) for rank in range(loaded.world_size)]
    network = loaded.shared["network"] if "network" in loaded.shared else ranks[0]["network"]
    average = ranks[0].get("average", {})
    is_averaged = bool(average.get("steps"))
    grows = isinstance(config.data, ImageFolders) and config.data.grow is not None
    fits_statistics = (config.ema is None or grows) if is_averaged else is_above_size
    if fits_statistics and tracking_batch_norms(model):
        raise ModelNotStoredError("its BatchNorm statistics were computed for the evaluation alone")
    has_own_buffers = any(buffer.is_floating_point() for buffer in model.buffers())
    if len(ranks) > 1 and (model_traits(model).has_heads or (is_averaged and has_own_buffers)):
        raise ModelNotStoredError("its ranks have stored only their own buffers")
    weights = {**network["parameters"], **ranks[0]["buffers"], **_mean_buffers(ranks)}
    model_traits(model).resize_for(weights)
    if is_averaged and any(map(is_loss_parameter, weights)):
        raise ModelNotStoredError("the parameters of its loss were averaged for the evaluation alone")
    load_model_state(model, weights, skips=is_loss_parameter)
    if not is_averaged:
        return
    if config.ema is not None or config.swa is not None:
        load_average(model, {**loaded.shared.get("average", {}), **average["values"]})
    elif not isinstance(config.optimizer, CustomOptimizer):
        _subtract_leads(model, config, network["optimizer"])


def _mean_buffers(ranks: list[Mapping[str, Any]]) -> dict[str, torch.Tensor]:
    """Return the mean of the float buffers in which the ranks differ, as in the consensus model."""
    means = {}
    for name in ranks[0]["buffers"]:
        first, *others = (materialize(rank["buffers"][name]) for rank in ranks)
        is_float = isinstance(first, torch.Tensor) and first.is_floating_point()
        if is_float and not all(torch.equal(first, other) for other in others):
            means[name] = torch.stack([first, *others]).double().mean(0).to(first.dtype)
    return means


def _subtract_leads(model: nn.Module, config: Config, optimizer_state: Mapping[str, Any]) -> None:
    """Turn the training weights into the average that the optimizer's state holds."""
    problem = "its weights are an average that does not fit the model as it is built"
    try:
        groups = build_optimizer(config.optimizer, model, config.seed).param_groups  # the state has only positions
    except ConfigError:
        raise ModelNotStoredError(problem) from None
    saved_groups, states = materialize(optimizer_state["param_groups"]), optimizer_state["state"]
    has_leads = any(LEAD in states[index] for index in states)
    if not has_leads or [len(group["params"]) for group in groups] != [len(group["params"]) for group in saved_groups]:
        raise ModelNotStoredError(problem)
    for group, saved_group in zip(groups, saved_groups, strict=True):
        for parameter, index in zip(group["params"], saved_group["params"], strict=True):
            if index not in states or LEAD not in states[index]:  # it has taken no step
                continue
            lead = materialize(states[index][LEAD])
            if lead.shape != parameter.shape:
                raise ModelNotStoredError(problem)
            parameter.sub_(lead)
    for norm in spectral_norms(model):
        norm.refit()
