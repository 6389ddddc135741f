"""What becomes of a training without a `run` when another optimizer takes over its parameters.

The model gets its final weights for good, and loses the training's hooks. If the first optimizer is used again, the
two take turns, as in InfoGAN. It then gets its hooks back, and never hands over again: that would cost it its average
in every step.
"""

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.global_hooks import GlobalHook, release_global_hooks
from structlearn.torch_utils.model_hooks import ModelHooks
from structlearn.training.bypass_guard import forget_steps
from structlearn.training.user_loop.late_parameters import held_parameters
from structlearn.training.user_loop.loop import UserLoop
from structlearn.training.user_loop.opponents import stop_watching

_HANDOVERS: Final[weakref.WeakKeyDictionary[Handover, None]] = weakref.WeakKeyDictionary()
"""All that exist, in the order of their creation, which is the same on all ranks."""
_CLOSED: Final[weakref.WeakSet[Optimizer]] = weakref.WeakSet()


class Handover:
    """Takes a training off its model, and puts it back.

    Args:
        loop: The training's hooks.
        optimizer: Its optimizer.
        finish: Ends its exchange with other ranks.
    """

    def __init__(self, loop: UserLoop, optimizer: Optimizer, finish: Callable[[], None]) -> None:
        self.loop, self.optimizer, self._finish = loop, optimizer, finish
        self._has_stepped = self._is_outdated = False
        self._removed: list[ModelHooks] = []
        self._unrelated: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        optimizer.register_load_state_dict_pre_hook(self._take_back, prepend=True)
        _HANDOVERS[self] = None
        _step_watch().keep_for(optimizer)

    def before_step_of(self, optimizer: Optimizer) -> None:
        """Follow a step of any optimizer."""
        if optimizer.param_groups is self.optimizer.param_groups:  # also a wrapper, such as Lookahead
            self._take_back()
            self._has_stepped = True
        elif self._has_stepped and not (self._removed or self.loop.takes_turns or optimizer in self._unrelated):
            if self._holds_any(held_parameters(optimizer)):
                self._hand_over()
                self._warn_if_above_budget("another optimizer has taken over", "Only steps of the first one prune it")
            else:
                self._unrelated.add(optimizer)

    def before_training_of(self, model: nn.Module) -> None:
        """Make way for a new training. Optimizers for different modules may be created together, to take turns."""
        new, own = set(model.parameters()), set(self.loop.model.parameters())
        is_same = new == own
        # Frozen parameters count: the hooks on a shared backbone would keep all earlier heads alive.
        if is_same or (self.loop.loads.has_stepped and (new & own or self._holds_any(new))):
            self._hand_over()
        if is_same:
            self.loop.core.regularizers.remove()
            self.loop.core.regularizers.each.clear()

    @contextmanager
    def resizing(self, model: nn.Module) -> Iterator[None]:
        """Follow a model that gets other sizes and weights within the block. A training that has begun cannot."""
        if not self._holds_any(model.parameters()):
            yield
        elif self.loop.loads.has_stepped:
            self._hand_over()
            yield
            self._is_outdated = True
        else:
            with self.loop.first_batch.resizing():
                yield

    def close(self) -> None:
        """Hand over for good, and also remove the regularizers and the global hooks that no other training needs."""
        self._hand_over()
        self.loop.is_closed = True
        self._warn_if_above_budget(
            "the optimizer was closed", "Train longer before close(), or give structlearn.optimizer fewer steps"
        )
        self._removed = []
        for hooks in self.loop.all_hooks():
            hooks.remove()
        self.loop.core.regularizers.remove()
        del _HANDOVERS[self]
        _CLOSED.add(self.optimizer)
        stop_watching(self.optimizer)
        release_global_hooks(self.optimizer, self.loop.core.wrappers)

    def _warn_if_above_budget(self, event: str, advice: str) -> None:
        core = self.loop.core
        if core.awaits_example and was_cut(core.model):  # it has only loaded pruned weights, which may be small enough
            return
        shortfall = core.cuts.describe_shortfall()
        if shortfall:
            core.warn(f"{event} before the budget was reached: {shortfall}. {advice}")

    def _holds_any(self, parameters: Iterable[Tensor]) -> bool:
        return not set(held_parameters(self.optimizer)).isdisjoint(parameters)

    def _hand_over(self) -> None:
        if self._removed:
            return
        self.loop.pruned.load_now()
        self._finish()
        forget_steps(self.optimizer)
        self._removed = [hooks for hooks in self.loop.all_hooks() if hooks.is_active]
        try:
            if self.loop.evaluation is not None and self.loop.evaluation.is_active:
                self.loop.evaluation.keep_average()
        finally:
            for hooks in self._removed:
                hooks.remove()

    def _take_back(self, *_: Any) -> None:
        if self._is_outdated:
            raise RuntimeError("load_pruned has given the model other sizes; call structlearn.optimizer again")
        while self._removed:
            self._removed.pop(0).attach()
            self.loop.takes_turns = self._has_stepped


def end_earlier_trainings(model: nn.Module) -> None:
    """Give a model the final weights of the optimizers that have trained it, and remove their hooks."""
    for handover in reversed(list(_HANDOVERS)):
        handover.before_training_of(model)


@contextmanager
def resizing(model: nn.Module) -> Iterator[None]:
    """Do :meth:`Handover.resizing` for all trainings."""
    with ExitStack() as stack:
        for handover in list(_HANDOVERS):
            stack.enter_context(handover.resizing(model))
        yield


def has_methods(optimizer: Optimizer) -> bool:
    """Return whether `structlearn.optimizer` has returned this optimizer."""
    return optimizer in _CLOSED or any(handover.optimizer is optimizer for handover in _HANDOVERS)


def _before_step(optimizer: Optimizer, *_: Any) -> None:
    for handover in list(_HANDOVERS):
        handover.before_step_of(optimizer)


@cache
def _step_watch() -> GlobalHook:
    # torch.compile cannot trace sets of tensors.
    return GlobalHook(register_optimizer_step_pre_hook, torch.compiler.disable(_before_step))
