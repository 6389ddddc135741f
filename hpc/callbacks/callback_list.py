"""All callbacks of a run, as the training loop calls them."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

import torch

from structlearn.hpc.callbacks.callback import HOOKS, Callback, CallbackContext, implements
from structlearn.hpc.callbacks.custom_callback import CustomCallback, OptimizerEdits
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.files.record import Record
from structlearn.pruning.cut_decision import Decision
from structlearn.torch_utils.weight_writes import WeightWrites

ENDED_BY_CALLBACK: Final = "callback"
_OUTSIDE_STEPS: Final = frozenset({"on_train_start", "on_epoch_start", "on_epoch_end"})
_WITH_TRAINING_WEIGHTS: Final = (
    "on_train_start",
    "on_epoch_start",
    "on_step_start",
    "on_after_backward",
    "on_step_end",
)


class RecordingCallback(Callback):
    """A built-in callback, whose measurements go into the record. Its hooks must not synchronize with the device."""

    def record(self, record: Record) -> None:
        """Record what was measured since the last call. Used before a checkpoint, and at an epoch's end."""

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Extend the consensus of all ranks to model state other than weights, inside this context. Collective."""
        yield

    def decision(self) -> Decision:
        """Return the cut decided at the end of the last epoch, the same on all ranks."""
        return Decision()


class CallbackList:
    """Keeps the context up to date, and calls the hooks that callbacks have: the built-in ones first.

    Args:
        context: the argument of all hooks.
        builtin: the run's own callbacks. At most one of them may decide on cuts.
        custom: the user's.
        lr_is_factor: whether the optimizer chooses its rate, which a group's `lr` only multiplies.
    """

    def __init__(
        self,
        context: CallbackContext,
        builtin: Sequence[RecordingCallback] = (),
        custom: Sequence[CustomCallback] = (),
        *,
        lr_is_factor: bool = False,
    ) -> None:
        self.context, self.builtin, self.custom = context, list(builtin), list(custom)
        self.edits = OptimizerEdits(context, lr_is_factor=lr_is_factor)
        self._hooks: dict[str, list[Callable[[CallbackContext], None]]] = {
            hook: [getattr(each, hook) for each in builtin if implements(each, hook)]
            + [partial(self.edits.call, each.name, each.hooks[hook]) for each in custom if hook in each.hooks]
            for hook in HOOKS
        }
        self.after_hook: Callable[[], None] = lambda: None
        self._training = False
        self._started_epoch = 0

    def follow_writes(self, writes: WeightWrites) -> None:
        """Let the optimizer's average follow what the user's hooks and forward passes write into the weights."""

        def watch(_context: CallbackContext) -> None:
            writes.watch()

        def settle(_context: CallbackContext) -> None:
            writes.settle()

        for hook in _WITH_TRAINING_WEIGHTS:
            calls, of_user = self._hooks[hook], sum(hook in each.hooks for each in self.custom)
            # One span holds these two and the passes between them, so that a hook may undo a perturbation.
            if hook == "on_step_start" or of_user:
                calls.insert(len(calls) - of_user, watch)
            if hook == "on_after_backward" or (of_user and hook != "on_step_start"):
                calls.append(settle)

    def _call(self, hook: str) -> None:
        for each in self._hooks[hook]:
            each(self.context)
            self.after_hook()
        if self.custom and hook in _OUTSIDE_STEPS:
            self.edits.check_still_frozen()

    def before_training(
        self, epoch: int, step: int, total_steps: int, comm: Communicator, device: torch.device
    ) -> None:
        """Call ``on_train_start``, but not again after the loss of a rank, and check that all state can be stored."""
        context = self.context
        context.rank, context.world_size, context.total_steps = comm.rank, comm.size, total_steps
        if self._training:
            return
        self._training, context.epoch, context.step = True, epoch, step
        # A resumed run makes this call in another place, so it must not move the random generators.
        with torch.random.fork_rng(devices=[device] if device.type == "cuda" else [], enabled=bool(self.custom)):
            self._call("on_train_start")
        self.state_dict()

    def before_epoch(self, epoch: int, step: int) -> None:
        """Call ``on_epoch_start`` for an epoch (from 1), unless the run resumes within it."""
        self.context.epoch, self.context.step = epoch, step
        if self._started_epoch < epoch:
            self._started_epoch = epoch
            self._call("on_epoch_start")

    def before_step(self, step: int, forward: Callable[..., Any], batch: Any) -> None:
        """Call ``on_step_start`` for a step (from 1)."""
        context = self.context
        context.step, context.forward, context.batch, context.loss = step, forward, batch, None
        self._call("on_step_start")

    def after_backward(self, loss: torch.Tensor) -> None:
        """Call ``on_after_backward``."""
        self.context.loss = loss
        self._call("on_after_backward")

    def after_step(self, step: int) -> None:
        """Call ``on_step_end``, and release the batch."""
        self.context.step = step
        self._call("on_step_end")
        self.context.batch = self.context.forward = None

    def after_epoch(self, epoch: int, step: int, scores: Mapping[str, float] | None = None) -> None:
        """Call ``on_epoch_end`` for an epoch (from 1)."""
        self.context.epoch, self.context.step, self.context.scores = epoch, step, scores or {}
        self._call("on_epoch_end")

    def after_training(self, epoch: int, ended_by: str) -> None:
        """Call ``on_train_end`` if ``on_train_start`` was called."""
        if self._training:
            self._training, self.context.epoch, self.context.ended_by = False, epoch, ended_by
            self._call("on_train_end")

    def agree_on_stop(self, comm: Communicator) -> bool:
        """Return whether a callback of any rank has asked to end the run. Collective."""
        return bool(self.custom) and any(comm.all_gather(self.context.stop_requested, "ask whether callbacks stop"))

    # --- the built-in callbacks ------------------------------------------------------------------------

    @contextmanager
    def consensus(self, comm: Communicator) -> Iterator[None]:
        """Enter the consensus context of each. Collective."""
        with ExitStack() as stack:
            for each in self.builtin:
                stack.enter_context(each.consensus(comm))
            yield

    def decision(self) -> Decision:
        """Return the cut of the one that has decided on a cut."""
        return next(filter(None, (each.decision() for each in self.builtin)), Decision())

    def record(self, record: Record) -> None:
        """Record what they have measured since the last call."""
        for each in self.builtin:
            each.record(record)

    # --- the state of the user's callbacks -------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of their states; empty if the run has no such callback."""
        states = {key: each.state_dict() for key, each in self._by_name()}
        context = {"started_epoch": self._started_epoch, "scores": dict(self.context.scores)}
        return {"states": states, "edits": self.edits.state_dict(), **context} if states else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned. A callback that has been added since keeps its initial state."""
        self._started_epoch, self.context.scores = state.get("started_epoch", 0), state.get("scores", {})
        self.edits.load_state_dict(state.get("edits", {}))
        for key, each in self._by_name():
            each.load_state_dict(state.get("states", {}).get(key))

    def _by_name(self) -> Iterator[tuple[str, CustomCallback]]:
        """Yield each with a key that stays the same if callbacks of other classes are added or removed."""
        seen = Counter[str]()
        for each in self.custom:
            seen[each.name] += 1
            yield f"{each.name} {seen[each.name]}", each
