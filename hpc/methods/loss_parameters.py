"""The trainable parameters of a loss or a task that is a module.

While a run trains, they are also parameters of the model's root, under reserved names. So the optimizer, the exchanges,
the weight averages and the checkpoints treat them as the model's. A finished run's model does not have them.
Rejected: the loss as a submodule, which an `nn.Sequential` would call.
"""

from collections.abc import Mapping
from typing import Final

from torch import nn

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.processes_adapter import RankProcesses
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.methods.method import Method
from structlearn.torch_utils.weight_count import count_weights

_PREFIX: Final = "structlearn_loss:"


def attach_loss_parameters(
    config: Config, methods: Mapping[str, Method], model: nn.Module, user: object, comm: Communicator
) -> dict[nn.Parameter, str]:
    """Register the trainable parameters of a user's loss or task on a model, with the values of rank 0. Collective.

    Returns:
        Their names for `optimizer.groups`, such as ``loss.centers``.

    Raises:
        ConfigError: the run cannot train them.
    """
    key = "loss" if config.task is None else "task"
    named = user.named_parameters() if isinstance(user, nn.Module) else ()
    trained = {parameter: name for name, parameter in named if parameter.requires_grad}
    if not trained:
        return {}
    if obstacle := _obstacle(config, methods):
        raise ConfigError(
            f"{key}.name: it has trainable parameters, which a run with {obstacle} cannot train; put them into the "
            f"model, or freeze them with requires_grad_(False)"
        )
    if any(map(nn.parameter.is_lazy, trained)):
        raise ConfigError(f"{key}.name: its lazy layers have no weights yet; give these layers their sizes")
    RankProcesses(comm, f"hear the initial parameters of the {key}").broadcast_parameters(nn.ParameterList(trained))
    for parameter, name in trained.items():
        model.register_parameter(_PREFIX + name.replace(".", ":"), parameter)
    return {parameter: f"{key}.{name}" for parameter, name in trained.items()}


def _obstacle(config: Config, methods: Mapping[str, Method]) -> str:
    """Return the key that needs each parameter to belong to a layer of the model; empty if there is none."""
    if config.compute.shard > 1:
        return "compute.shard"
    for key, method in methods.items():
        if method.removes_units or method.masks_weights or method.has_unit_rates or method.adds_scaling:
            return f"{key}: {method.name}"
    return ""


def is_loss_parameter(name: str) -> bool:
    """Return whether an entry of a training's model belongs to the loss or the task."""
    return name.startswith(_PREFIX)


def count_model_parameters(model: nn.Module) -> int:
    """Return the number of a model's own parameters, without those of lazy layers that have no weights yet."""
    own = (parameter for name, parameter in model.named_parameters() if not is_loss_parameter(name))
    return count_weights(parameter for parameter in own if not nn.parameter.is_lazy(parameter))
