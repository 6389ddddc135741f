"""Guards that raise an error if a prepared model is trained in a way that bypasses its methods."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import Tensor
    from torch.optim import Optimizer


@dataclass(frozen=True)
class _Reservation:
    """The exclusive right of an optimizer to update a parameter.

    Attributes:
        methods: Names of the methods that another optimizer would bypass.
        optimizer: The optimizer that has the right, as long as it exists; None if it has not been created yet.
    """

    methods: str = ""
    optimizer: weakref.ref[Optimizer] | None = None


_RESERVED: Final[Any] = WeakIdKeyDictionary()
"""The reservations by parameter. They outlive a Training, of which a program may keep only the model."""
_CHECKED: Final[weakref.WeakKeyDictionary[Optimizer, int]] = weakref.WeakKeyDictionary()
"""Optimizers that may step, with their number of parameter groups at the time."""


def reserve_until_optimizer(model: nn.Module, methods: str) -> None:
    """Refuse the steps of all optimizers on a model's trainable parameters, until one is reserved for them."""
    _reserve_parameters((each for each in model.parameters() if each.requires_grad), _Reservation(methods))


def reserve_for_optimizer(owner: Optimizer) -> None:
    """Reject steps of other optimizers on this one's parameters, while it exists: they would bypass the methods."""
    _reserve_parameters(_optimizer_parameters(owner), _Reservation(optimizer=weakref.ref(owner)))


def _reserve_parameters(parameters: Iterable[Tensor], reservation: _Reservation) -> None:
    _register_hook()
    _CHECKED.clear()
    for each in parameters:
        _RESERVED[each] = reservation


@cache
def _register_hook() -> None:
    """Check the steps of all optimizers. The hook is never removed: amid a step, that would break torch's loop."""
    register_optimizer_step_pre_hook(_check_step)


def _check_step(optimizer: Optimizer, _args: Any, _named: Any) -> None:
    if _CHECKED.get(optimizer) == len(optimizer.param_groups):
        return
    kind = type(optimizer).__name__
    for reservation in filter(None, map(_RESERVED.get, _optimizer_parameters(optimizer))):
        if reservation.optimizer is None:
            raise RuntimeError(
                f"this optimizer ({kind}) did not come from run.optimizer(...), so its steps would bypass "
                f"{reservation.methods}; make it with run.optimizer({kind}, lr=...), or pass it to "
                f"run.begin(optimizer). Give it to a trainer that would make its own, as in "
                f"Trainer(optimizers=(optimizer, None))"
            )
        if reservation.optimizer() not in {None, optimizer}:
            raise RuntimeError(
                f"another optimiser ({kind}) trains this network, and its methods know nothing of it; step with the "
                f"one that run.optimizer(...) returned"
            )
    _CHECKED[optimizer] = len(optimizer.param_groups)


def _optimizer_parameters(optimizer: Optimizer) -> list[Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


class ManualUpdateDetector:
    """Detects training that no optimizer hook sees: manual updates, or updates through copies of the weights.

    It takes a snapshot of the first parameter that gets a gradient, and compares it later, until :meth:`stop`.

    Args:
        model: The prepared model.
        methods: Names of the methods that act in steps; if it is empty, nothing is monitored.
    """

    def __init__(self, model: nn.Module, methods: str) -> None:
        self._methods = methods
        self._snapshot: list[tuple[Tensor, Tensor]] = []
        trained = [each for each in model.parameters() if methods and each.requires_grad and not is_lazy(each)]
        note = partial(_on_gradient, weakref.ref(self))
        self._hooks = [each.register_post_accumulate_grad_hook(note) for each in trained]

    def __reduce__(self) -> tuple[Any, ...]:
        """Let a copy watch nothing: the copies of parameters have no hooks."""
        return ManualUpdateDetector, (nn.Identity(), "")

    def take_snapshot(self, parameter: Tensor) -> None:
        """Copy a parameter before any update, if it is the first one with a gradient."""
        if not self._snapshot:
            self._snapshot.append((parameter, parameter.detach().clone()))

    def stop(self, *_: Any) -> None:
        """Stop watching: the methods have seen a step, or have been given their state."""
        while self._hooks:
            self._hooks.pop().remove()
        self._snapshot.clear()

    def check(self) -> None:
        """Raise RuntimeError if the model has been trained."""
        for parameter, before in self._snapshot:
            if not parameter.detach().to(before).equal(before):
                raise RuntimeError(
                    f"the weights were updated without a step of the optimizer from run.optimizer(...), which has "
                    f"bypassed {self._methods}; train with that optimizer"
                )


def _on_gradient(watch: weakref.ref[ManualUpdateDetector], parameter: Tensor) -> None:
    if (alive := watch()) is not None:
        alive.take_snapshot(parameter)
