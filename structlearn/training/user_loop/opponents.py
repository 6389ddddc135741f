"""Finds optimizers that train against each other, as those of a GAN do, or of an actor and its critic.

A generator's backward pass goes through the discriminator, which takes no step with those gradients. Other optimizers
rarely do that: an encoder and its decoder both step after their pass, and unrelated models have passes of their own.
Some loops freeze the discriminator for the generator's step, which counts as such a pass.

Models that cooperate can have such passes too. But a discriminator is called on the generator's outputs and on data,
while a peer never gets the other's outputs, and a decoder gets nothing else. This shows only in a model that `auto`
trains and that is not compiled. `auto(adversarial=...)` replaces the whole guess.
"""

import weakref
from collections import Counter
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from structlearn.interfaces.rate_control import RateControl
from structlearn.torch_utils.global_hooks import GlobalHook
from structlearn.training.user_loop.late_parameters import held_parameters
from structlearn.training.user_loop.upstream_weights import UpstreamWatch

MIN_ROUNDS: Final = 4
MAX_ROUND_STEPS: Final = 12
"""It must happen so often, at most so many steps apart. Otherwise it is a skipped step, or a new stage."""

_CONTROLS: Final[weakref.WeakKeyDictionary[Optimizer, weakref.ref[RateControl]]] = weakref.WeakKeyDictionary()
_MODELS: Final[weakref.WeakKeyDictionary[Optimizer, weakref.ref[nn.Module]]] = weakref.WeakKeyDictionary()
_PLAYERS: Final[weakref.WeakKeyDictionary[Optimizer, _Player]] = weakref.WeakKeyDictionary()
"""All optimizers that have taken a step while one of `_CONTROLS` existed."""


class _Player:
    """An optimizer, and the backward passes through its largest weight."""

    def __init__(self, optimizer: Optimizer) -> None:
        parameters = held_parameters(optimizer)
        self._held = set(map(id, parameters))
        self.control = _CONTROLS.get(optimizer, lambda: None)
        self._model = _MODELS.get(optimizer, lambda: None)
        self._watches: dict[_Player, UpstreamWatch] = {}
        matrices = [weight for weight in parameters if weight.dim() > 1 and weight.grad is not None]
        self._weight = weakref.ref(max(matrices, key=torch.numel)) if matrices else lambda: None
        self._hook: RemovableHandle | None = None
        self._is_passed = False
        self._users: set[_Player] = set()
        """The others that have stepped right after the last pass."""
        self._served: set[_Player] = set()
        """The optimizers that stepped after an earlier pass since the last own step."""
        self._rounds: Counter[_Player] = Counter()
        self._idle_steps = 0

    def remove_hooks(self) -> None:
        """Remove the hooks from the weight and from the model."""
        if self._hook is not None:
            self._hook.remove()
        for watch in self._watches.values():
            watch.remove()

    def _after_backward(self, _weight: Tensor) -> None:
        self._served |= self._users
        self._users, self._is_passed = set(), True

    def after_step_of(self, other: _Player) -> None:
        """Follow a step of another optimizer. Until there is one, no backward pass has a hook."""
        weight = self._weight()
        if weight is None or other._weight() is None or not self._held.isdisjoint(other._held):
            return
        is_trained = weight.requires_grad
        if self._hook is None:
            self._hook = weight.requires_grad_().register_post_accumulate_grad_hook(self._after_backward)
            weight.requires_grad_(is_trained)
        if self._is_passed or not is_trained:
            self._users.add(other)

    def after_own_step(self) -> None:
        """Tell both sides if this optimizer has served another one often enough."""
        self._idle_steps = 0 if self._served else self._idle_steps + 1
        if self._idle_steps == MAX_ROUND_STEPS:
            self._rounds.clear()
            while self._watches:
                self._watches.popitem()[1].remove()
        self._rounds.update(self._served)
        # Those that share a pass are partners, also if one of them accumulates its gradients for longer.
        if self._is_passed:
            for other in self._users:
                self._rounds[other] = other._rounds[self] = 0  # noqa: SLF001  of this class
        for other in self._served:
            if self._is_critic_of(other):
                for control in filter(None, (self.control(), other.control())):
                    control.meet_opponent()
        self._users, self._served, self._is_passed = set(), set(), False

    def _is_critic_of(self, other: _Player) -> bool:
        """Return whether enough rounds show that this model judges the other's outputs. Until then, watch its calls."""
        model, watch = self._model(), self._watches.get(other)
        if self._rounds[other] < MIN_ROUNDS:
            if self._rounds[other] > 1 and watch is None and model is not None:  # one round may be a skipped step
                self._watches[other] = UpstreamWatch(model, other._held)
            return False
        if watch is None:
            return True
        watch.remove()
        return watch.may_be_critic


def watch_for_opponents(optimizer: Optimizer, control: RateControl, model: nn.Module | None = None) -> None:
    """Call `control.meet_opponent` once the optimizer turns out to have one, which may be any torch optimizer."""
    if model is not None:
        _MODELS[optimizer] = weakref.ref(model)
    if control.looks_for_opponents:
        _CONTROLS[optimizer] = weakref.ref(control)
        _STEP_WATCH.keep_for(optimizer)


def stop_watching(optimizer: Optimizer) -> None:
    """Undo :func:`watch_for_opponents`. After the last such optimizer, the others' weights lose their hooks too."""
    _CONTROLS.pop(optimizer, None)
    for other in list(_PLAYERS):
        if other is optimizer or not _CONTROLS:
            _PLAYERS.pop(other).remove_hooks()


def _after_step(optimizer: Optimizer, *_: Any) -> None:
    if torch.compiler.is_compiling() or not _CONTROLS:
        return
    if optimizer not in _PLAYERS:
        _PLAYERS[optimizer] = _Player(optimizer)
    stepping = _PLAYERS[optimizer]
    stepping.after_own_step()
    for player in list(_PLAYERS.values()):
        if player is not stepping:
            player.after_step_of(stepping)


_STEP_WATCH: Final = GlobalHook(register_optimizer_step_post_hook, _after_step)
