"""A run trains a copy of each module that it is given as an object: a model, a loss or a task."""

from collections.abc import Mapping

from torch import Tensor, nn

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.rebuild.module_copy import copy_module, refers_to


def copy_given_module[M: nn.Module](key: str, module: M, values: Mapping[int, Tensor] | None = None) -> M:
    """Return :func:`copy_module` of the module that is given for a key. Raises ConfigError if there is none."""
    try:
        return copy_module(module, values)
    except (TypeError, RuntimeError) as error:
        raise ConfigError(
            f"{key}: a run needs a copy of it, but copy.deepcopy fails ({error}); remove that attribute or hook, or "
            f"give a class that builds the {key}"
        ) from error


def check_apart_from_model(objects: Mapping[str, object], model: nn.Module | None) -> None:
    """Raise ConfigError if a loss or a task, by its key, uses the model that was given, which stays as it is."""
    for key, value in objects.items():
        if model is not None and refers_to(value, model):
            raise ConfigError(
                f"{key}: it refers to the given model or its parameters, but the run trains a copy of that; write a "
                f"task, whose loss(model, batch) gets the trained model. For the initial weights, let it use "
                f"copy.deepcopy(model)"
            )
