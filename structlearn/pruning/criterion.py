"""A user's pruning criterion: a function whose parameters name the tensors that it needs."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch
from torch import Tensor

from structlearn.arguments.signatures import read_signature
from structlearn.pruning.unit_tensors import UnitTensors

_GRADIENT_OF: Final = {"gradients": "weights", "outgoing_gradients": "outgoing", "scale_gradients": "scales"}
ARGUMENTS: Final = (*_GRADIENT_OF.values(), *_GRADIENT_OF, "activations", "name")
DIVERGED_ABOVE: Final = 1e8
"""With larger values, a product of a few overflows. That is the training's fault, and not the criterion's."""


class CustomPruningError(ValueError):
    """A custom criterion or pruner has broken its contract."""


class UnitCriterion:
    """Calls a criterion for each dependency group, and checks what it returns.

    Raises:
        CustomPruningError: it needs an unknown argument, or lacks one of the options.
    """

    def __init__(self, function: Callable[..., Any], options: Mapping[str, Any] | None = None) -> None:
        self._function, self._options = function, dict(options or {})
        self.label = f"the criterion {getattr(function, '__name__', type(function).__name__)}"
        if isinstance(function, type) or not callable(function):
            raise CustomPruningError(f"{self.label} is no function; give one, or name a CustomPruner in pruning.name")
        signature = read_signature(function)
        self._wanted = {name: value for name, value in signature.parameters.items() if name in ARGUMENTS}
        try:
            signature.bind(**self._wanted, **self._options)
        except TypeError as error:
            raise CustomPruningError(
                f"{self.label}{signature} cannot be called: {error}. Its parameters say what it gets; choose among "
                f"{', '.join(ARGUMENTS)}, and give any other a default or a value in criterion_options"
            ) from None
        self.needs_gradients = not self._wanted.keys().isdisjoint(_GRADIENT_OF)
        self.needs_activations = "activations" in self._wanted
        if self.needs_gradients and self.needs_activations:
            raise CustomPruningError(
                f"{self.label} takes gradients and activations, but these are of different batches; for the sum of a "
                f"unit's activations times their gradients, use (outgoing * outgoing_gradients).sum(1), which equals it"
            )

    @torch.no_grad()
    def scores(self, tensors: UnitTensors, run_model: Callable[[], object], *, in_step: bool) -> dict[str, Tensor]:
        """Return each group's scores; zeros where its tensors have diverged. `in_step`: never wait for the device."""
        activations = tensors.activations(run_model) if self.needs_activations else {}
        scores = {}
        for name, size in tensors.widths.items():
            arguments = {key: self._argument(key, name, tensors, activations) for key in self._wanted}
            is_sound = torch.ones((), dtype=torch.bool, device=tensors.device)
            for value in arguments.values():
                if isinstance(value, Tensor):
                    is_sound &= (value.abs() < DIVERGED_ABOVE).all()
            if in_step or is_sound:  # a decomposition would raise an error for NaN
                returned = self._checked_shape(self._function(**arguments, **self._options), name, size)
                scores[name] = returned.to(tensors.device, torch.float32).where(is_sound, 0.0)
            else:
                scores[name] = torch.zeros(size, device=tensors.device)
        return scores

    def check_values(self, scores: Mapping[str, Tensor], *, signed: bool = False) -> None:
        """Raise CustomPruningError for a score that is not finite, or that is negative unless they are `signed`."""
        for name, values in scores.items():
            count = int((~values.isfinite()).sum())
            if count:
                raise CustomPruningError(
                    f"{self.label} returned NaN or infinity for {count} of the {len(values)} units of {name}, from "
                    f"finite tensors; look for a division by zero, as for a dead unit or the last one of a layer"
                )
            if not signed and (values < 0).any():
                raise CustomPruningError(
                    f"{self.label} returned {float(values.min()):g} for a unit of {name}, but scores are added up to "
                    f"compare layers; give 0 to a useless unit, and more to a better one"
                )

    def _argument(self, key: str, name: str, tensors: UnitTensors, activations: Mapping[str, Tensor]) -> Any:
        if key == "name":
            return name
        if key == "activations":
            value = activations.get(name)
        else:
            value = tensors.rows(name, _GRADIENT_OF.get(key, key), gradients=key in _GRADIENT_OF)
        if value is not None:
            return value.to(tensors.device)
        if self._wanted[key].default is inspect.Parameter.empty:
            raise CustomPruningError(
                f"{self.label} takes {key}, but there are none for the units of {name}; use another model, or declare "
                f"{key}=None and score such units in another way"
            )
        return self._wanted[key].default

    def _checked_shape(self, returned: object, name: str, size: int) -> Tensor:
        if isinstance(returned, Tensor) and returned.shape == (size,):
            return returned
        got = f"the shape {tuple(returned.shape)}" if isinstance(returned, Tensor) else type(returned).__name__
        raise CustomPruningError(
            f"{self.label} returned {got} for the {size} units of {name}; return a tensor of the shape ({size},). "
            f"The units are the first axis of each argument"
        )
