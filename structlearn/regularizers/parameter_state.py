"""Keeps a regularizer's `parameter_state` on the model's device, in its shape, and in its checkpoints."""

from collections.abc import Callable
from typing import Any

from torch import Tensor, nn

from structlearn.interfaces.step_hook import StepHook
from structlearn.regularizers.regularizer import Regularizer
from structlearn.structure import Cut


class ParameterStateHook(StepHook):
    """A step hook, because their state is saved for each rank, and loaded once the model has its saved shape.

    Rejected: buffers of the model. Exchanges would send them, and so count more bytes for the method.
    """

    can_move = True

    def __init__(self, model: nn.Module, regularizer: Regularizer) -> None:
        self._model, self._regularizer = model, regularizer
        self.after_move()

    def after_move(self) -> None:
        """Put each tensor on the device of its parameter."""
        self._replace(lambda name, value: value.to(self._model.get_parameter(name).device))

    def after_cut(self, cut: Cut) -> None:
        """Prune each tensor like its parameter, and drop those of parameters that are gone."""
        state = self._regularizer.parameter_state
        for name in state.keys() - dict(self._model.named_parameters()).keys():
            del state[name]
        self._replace(cut.select)

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the tensors."""
        return {"parameter_state": _copy(self._regularizer.parameter_state)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        self._regularizer.parameter_state.update(_copy(state["parameter_state"]))
        self.after_move()

    def _replace(self, function: Callable[[str, Tensor], Tensor]) -> None:
        for name, tensors in self._regularizer.parameter_state.items():
            for key, value in tensors.items():
                tensors[key] = function(name, value)


def check_parameter_state(model: nn.Module, regularizer: Regularizer) -> None:
    """Raise ValueError unless each entry is a dict of tensors in the shape of its parameter."""
    parameters = dict(model.named_parameters())
    for name, tensors in getattr(regularizer, "parameter_state", {}).items():
        subject = f"{type(regularizer).__name__}.parameter_state"
        if name not in parameters:
            raise ValueError(f"{subject} has the key {name!r:.60}; use the names of model.named_parameters()")
        shape = parameters[name].shape
        if not isinstance(tensors, dict) or any(getattr(value, "shape", None) != shape for value in tensors.values()):
            raise ValueError(
                f"{subject}[{name!r}] must be a dict of tensors of the shape {tuple(shape)}; return other state from "
                f"state_dict"
            )


def _copy(state: dict[str, dict[str, Tensor]]) -> dict[str, dict[str, Tensor]]:
    return {name: {key: value.detach().clone() for key, value in tensors.items()} for name, tensors in state.items()}
