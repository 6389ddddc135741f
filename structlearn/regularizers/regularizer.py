"""The base class of regularizers, and a container for several of them.

For regularizers that act only in a call of the model itself, `ForwardCheck` checks that a custom loss makes it.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar

from torch import Tensor, nn


class Regularizer:
    """A regularizer that acts inside a model during training, and never in evaluation.

    It registers hooks on the model's modules. Its state lives in these modules, so that checkpoints hold it; buffers
    are also kept alike between ranks, and pruned with the model. In a training loop::

        shade = Shade(model, images[:2], strength=1e-4)
        for x, y in batches:
            y = shade.targets(y)                      # only label regularizers change them
            loss = cross_entropy(model(x), y) + shade.loss(y)
            loss.backward()

    After units were pruned or permuted, call :meth:`restructured`. Attach regularizers after the model was adopted by
    Alrao or ScaLa, or converted to MaxMin.

    If a subclass does act in evaluation, `evaluate` and `predict` keep it, with its state at the end of the run.
    State that must be that of the selected epoch belongs in a buffer of the model.

    In a subclass every method is optional; most need only :meth:`loss`. One that defines ``metrics(self)``, which
    returns numbers or scalar tensors by name, has these in each row of a run's /epochs and /steps.

    Args:
        model: The model to attach it to.
    """

    optional = False
    """Whether a loop may leave its term out of the loss. Then :meth:`missed` is called, in place of an error."""
    is_automatic = False
    """Whether the training sets its strength, for `strength: auto`."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    @cached_property
    def parameter_state(self) -> dict[str, dict[str, Tensor]]:
        """Tensors in the shape of a parameter, by its name: ``self.parameter_state[name] = {"start": tensor}``.

        Fill it in the constructor. A run or `prepare` then moves these tensors to the model's device, prunes them with
        the model, and saves them for each rank. They are replaced on the way, so look them up whenever you need them.
        """
        return {}

    def missed(self) -> None:
        """React to an optimizer step whose loss did not come from :meth:`Regularizers.added`, if :attr:`optional`."""

    def targets(self, targets: Tensor) -> Tensor:
        """Return the targets to learn in this step, in place of those given."""
        return targets

    def observe_criterion(self, loss_of: Callable[[Any], Tensor]) -> None:
        """Receive a custom loss before :meth:`loss`, as a function of a model's output for the last batch."""

    def loss(self, targets: Tensor) -> Tensor | None:
        """Return the term to add to the mean loss of the last batch, strength included: a scalar.

        It is None where the method adds nothing. Call this once after each forward pass in training.

        Args:
            targets: The batch's targets, as :meth:`targets` returned them.
        """

    def restructured(self) -> None:
        """Adapt the state after units of the model were pruned or permuted."""

    def remove(self) -> None:
        """Remove the regularizer's hooks and buffers from the model, for an export. Define it if you add any."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is not in the model, as plain values and tensors.

        That of a built-in regularizer is the same on all ranks. A run saves that of a custom one for each rank.
        """
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`.

        On another number of ranks, a custom regularizer gets that of the last, since the first may be a parameter
        server that never trains.
        """


def has_hook_of(module: nn.Module, owner: type) -> bool:
    """Return whether a forward hook or pre-hook of a module is a method of an object of the class `owner`."""
    hooks = [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]  # noqa: SLF001
    return any(type(getattr(hook, "__self__", None)) is owner for hook in hooks)


def remove_hooks(module: nn.Module, hook: Any) -> None:
    """Remove a module's hooks that are the function or method `hook`, or methods of an object of the class `hook`."""
    for hooks in (module._forward_pre_hooks, module._forward_hooks):  # noqa: SLF001  torch has no other list of them
        for number, each in list(hooks.items()):
            if each == hook or (isinstance(hook, type) and isinstance(getattr(each, "__self__", None), hook)):
                del hooks[number]
                module._forward_hooks_always_called.pop(number, None)  # noqa: SLF001


class Regularizers:
    """All regularizers of a model. Their state is in its buffers.

    Args:
        each: The regularizers, any number of them, in the order in which they were attached.
    """

    def __init__(self, each: Sequence[Regularizer] = ()) -> None:
        self.each = list(each)
        self.heard = False
        """Whether :meth:`added` was called since this was last set to False."""

    @property
    def change_targets(self) -> bool:
        """Whether a regularizer changes the targets, so that a loss which the model has computed does not apply."""
        return any(type(each).targets is not Regularizer.targets for each in self.each)

    def targets(self, targets: Tensor) -> Tensor:
        """Return the targets of a training step, as changed by the regularizers."""
        for each in self.each:
            targets = each.targets(targets)
        return targets

    def observe_criterion(self, loss_of: Callable[[Any], Tensor]) -> None:
        """Give the regularizers a custom loss, as a function of a model's output for the last batch."""
        for regularizer in self.each:
            regularizer.observe_criterion(loss_of)

    def added(self, loss: Tensor, targets: Tensor, terms: list[Tensor] | None = None) -> Tensor:
        """Return the task's loss of the last batch, with the terms that the regularizers add; `terms` gets each."""
        self.heard = True
        for each in self.each:
            if (term := each.loss(targets)) is not None:
                loss = loss + term
                if terms is not None:
                    terms.append(term)
        return loss

    def restructured(self) -> None:
        """Tell the regularizers that the model was pruned."""
        for each in self.each:
            each.restructured()

    def remove(self) -> None:
        """Remove the regularizers from the model."""
        for each in reversed(self.each):
            each.remove()

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is not in the model, by the class of each regularizer that has any."""
        return {type(each).__name__: state for each in self.each if (state := each.state_dict())}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. Raises ValueError if it does not fit."""
        for each in self.each:
            each.load_state_dict(state.get(type(each).__name__, {}))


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
        self.missed()

    def missed(self) -> None:
        """Make that check in an optimizer step."""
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
