"""A check that a custom loss calls the model itself, for regularizers that act only in that call."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

from structlearn.regularizers.regularizer import Regularizer, remove_hooks

if TYPE_CHECKING:
    from torch import Tensor, nn


class ForwardCheck(Regularizer):
    """Raises ValueError for a loss that was computed from parts of the model, as by ``model.encode(x)``.

    Args:
        model: The model.
        methods: Names of the methods that this would bypass.
    """

    def __init__(self, model: nn.Module, methods: str) -> None:
        super().__init__(model)
        self._methods, self._flag = methods, _CallFlag()
        model.register_forward_pre_hook(self._flag.set)

    def loss(self, targets: Tensor) -> None:
        """Add nothing; raise ValueError if the model has not been called since the last loss."""
        called, self._flag.called = self._flag.called, False
        if not called:
            raise ValueError(
                f"the loss was computed without a call of the model itself, which bypasses {self._methods}; call "
                f"model(...) in place of its parts, or leave that out"
            )

    def remove(self) -> None:
        """Remove the hook."""
        remove_hooks(self.model, _CallFlag)


class _CallFlag:
    structural: ClassVar = False
    called = False

    def set(self, *_: Any) -> None:
        """Note a call of the model."""
        self.called = True
