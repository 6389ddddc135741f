"""The saved state of a training: as one ``state_dict``, or divided between those of the model and the optimizer.

The optimizer's has one more entry for that, with the state of all methods. The model's keeps its usual keys.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Any, Final

from structlearn.pruning.cut_decision import Decision
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.training.checked_structure import log_on_first_rank
from structlearn.training.earlier_layers import methods_with_attention
from structlearn.training.loop_model import LoopModel
from structlearn.training.state_check import check_state_fits
from structlearn.training.user_loop.weight_loads import take_fingerprint

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from torch.optim import Optimizer

METHODS_KEY: Final = "structlearn"
"""The entry of an optimizer's state dict that holds the methods' state."""


class ResumableModel(LoopModel):
    """The base class of :class:`~structlearn.training.training.Training`, whose arguments it has."""

    _is_optimizer_plain = False
    """Whether the optimizer's state dict is used here, without the methods' state."""
    _lacks_state = False
    """Whether the optimizer has loaded a state dict without the methods' state, and nothing has supplied that."""
    _loading: dict[str, Any] | None = None
    """The methods' state, while the optimizer loads its own."""

    def state_dict(self) -> dict[str, Any]:
        """Return all state, as plain values and tensors: of the model, the optimizer and the methods."""
        self._pruned.load_now()
        with self._training_weights(detaches=False):
            return {"model": self.model.state_dict(), "optimizer": self._plain_state(), **self._methods_state()}

    def _plain_state(self) -> dict[str, Any] | None:
        with override_attribute(self, "_is_optimizer_plain", value=True):
            return None if self._optimizer is None else self._optimizer.state_dict()

    def _methods_state(self) -> dict[str, Any]:
        state: dict[str, Any] = {
            "methods": [method.name for method in self.methods],
            "plan": None if self.structure is None else self.structure.plan.as_dict(),
            "head": self.head,
            "pruner": None if self.pruner is None else self.pruner.state_dict(),
            "acting": [hook.state_dict() for hook in self.acting],
            "epochs": self._tracker.epochs,
            "best": self._tracker.best_score,
            "has_stepped": self._loads.has_stepped,
        }
        removal = self._unit_removal()
        optional = {
            "units": removal and list(removal.units),
            "attention": methods_with_attention(self.methods),
            "sparsity": self.sparsifier and self.sparsifier.state_dict(),
            "regularizers": self.regularizers.state_dict(),
            "sizes": self._sizes and self._sizes.state_dict(),
            "step_cuts": self._inputs and self._inputs.state_dict(),
            "auto_strength": self.auto_strength.state_dict(),
            "parameters": self._late and self._late.names(),
        }
        return state | {key: value for key, value in optional.items() if value}

    def load_state_dict(self, state: dict[str, Any], *, partial: bool = False) -> None:
        """Load the result of :meth:`state_dict` into a training prepared in the same way, with its optimizer.

        Methods continue with the `units` that they began with, and without `attention` if they began without it.

        Args:
            state: The state.
            partial: It lacks the optimizer and tensors of the model, which a trainer saves and loads itself.

        Raises:
            ValueError: the methods are others, or there is no optimizer yet; or this training has removed units that
                the state has, or has another teacher.
        """
        has_optimizer = None if partial else self._optimizer is not None
        check_state_fits(state, [method.name for method in self.methods], self.head, has_optimizer)
        with self._training_weights():
            self._pruned.discard()
            self._load_shape(state)
            self.model.load_state_dict(state["model"], strict=not partial)
            if not partial and self._optimizer is not None:
                self._arrange_parameters(state)
                with override_attribute(self, "_is_optimizer_plain", value=True):
                    self._optimizer.load_state_dict(state["optimizer"])
            self._load_methods(state)
            self._loads.resume({} if partial else None)

    def _load_shape(self, state: dict[str, Any]) -> None:
        """Cut the model as the saved one was."""
        self._restore_options(state)
        # A teacher and the models of earlier sizes are copies of the model from before its later cuts.
        self.regularizers.load_state_dict(state.get("regularizers", {}))
        self.auto_strength.load_state_dict(state.get("auto_strength", {}))
        if self._sizes is not None:
            self._sizes.load_state_dict(state.get("sizes", []), lambda plan: self.follow(Decision(plan)))
        self._manual_updates.stop()
        self._make_cuts(state)

    def _arrange_parameters(self, state: dict[str, Any]) -> None:
        if self._late is not None and "parameters" in state:
            self._late.arrange(state["parameters"])
            self._is_data_parallel = self._wrappers.is_data_parallel()

    def _load_methods(self, state: dict[str, Any]) -> None:
        """Load the methods' state, once the model has its shape and the optimizer its state."""
        if self.pruner is not None:
            self.pruner.load_state_dict(state["pruner"])
        if self._inputs is not None and "step_cuts" in state:
            self._inputs.load_state_dict(state["step_cuts"])
        self._record_inputs()
        if self.sparsifier is not None:
            self.sparsifier.load_state_dict(state["sparsity"])
        for hook, hook_state in zip(self.acting, state["acting"], strict=True):
            hook.load_state_dict(hook_state)
        self._tracker.epochs, self._tracker.best_score = int(state["epochs"]), float(state.get("best", -inf))
        self._loads.has_stepped, self._lacks_state = bool(state.get("has_stepped", True)), False

    # --- inside the optimizer's state dict -------------------------------------------------------------

    def _follow_loop(self, optimizer: Optimizer) -> None:
        super()._follow_loop(optimizer)
        optimizer.register_state_dict_post_hook(self._add_methods_state)
        # The cuts come before the optimizer's own state, and the hooks' state after it.
        optimizer.register_load_state_dict_pre_hook(self._before_optimizer_loads, prepend=True)
        optimizer.register_load_state_dict_post_hook(self._after_optimizer_loads)

    def _add_methods_state(self, _optimizer: Optimizer, plain: dict[str, Any]) -> None:
        if not self._is_optimizer_plain:
            plain[METHODS_KEY] = self._state_for_optimizer()

    def _state_for_optimizer(self) -> dict[str, Any]:
        with self._training_weights(detaches=False):
            return self._methods_state() | {
                "hooks": [type(hook).__name__ for hook in self.acting],
                "training_values": self._loads.training_values(),
                "fingerprint": take_fingerprint(self.model),
            }

    def _before_optimizer_loads(self, _optimizer: Optimizer, saved: dict[str, Any]) -> None:
        self._loading = None
        if self._is_optimizer_plain:
            return
        state = saved.get(METHODS_KEY)
        if state is None:
            self._lacks_state = bool(saved["state"]) and not self._loads.is_resuming
            self._loads.resume({})
        elif not self._only_resets_optimizer(state):
            with self._loading_state():
                self._load_layout(state)
            self._loading = state
        if self._evaluation is not None:
            self._evaluation.restore()  # the average belongs to the state that is about to be replaced

    def _only_resets_optimizer(self, state: dict[str, Any]) -> bool:
        """Return whether a state is from before the first step, or from an earlier level of a lottery ticket."""
        if self.sparsifier is not None and "sparsity" in state and self._loads.has_stepped:
            return len(state["sparsity"]["levels"]) < len(self.sparsifier.levels) or not state["has_stepped"]
        return self._loads.has_stepped and not state["has_stepped"]

    def _loading_state(self, steps: int | None = None) -> AbstractContextManager[None]:
        """Return the context for a part of the load. The last part gives the step from which an exchange continues."""
        return self._training_weights()

    def _load_layout(self, state: dict[str, Any]) -> None:
        """Give the model the shape, and the optimizer the groups, that the optimizer's own state needs."""
        names = [method.name for method in self.methods]
        if state["methods"] == names or state["plan"] or state["head"] is not None:
            check_state_fits(state, names, self.head, None)
            self._load_shape(state)
        if weights := self._pruned.take_if_fitting():
            self.model.load_state_dict(weights, strict=False)
        self._arrange_parameters(state)

    def _after_optimizer_loads(self, _optimizer: Optimizer) -> None:
        state, self._loading = self._loading, None
        if state is None:
            return
        with self._loading_state(state.get("exchange", {}).get("step", 0)):
            if state["methods"] == [method.name for method in self.methods]:
                self._load_methods(state)
            else:
                self._load_shared_hooks(state)
            self._loads.resume(state["training_values"] if state["has_stepped"] else None, state["fingerprint"])

    def _load_shared_hooks(self, state: dict[str, Any]) -> None:
        """Begin a new stage of a training with other methods. Those that it shares with the last one continue."""
        if not self._loads.has_stepped:
            self._before_first_step()  # new methods begin with the weights that have been loaded
        saved = dict(zip(state["hooks"], state["acting"], strict=True))
        for hook in self.acting:
            if type(hook).__name__ in saved:
                hook.load_state_dict(saved[type(hook).__name__])
        self._loads.has_stepped = state["has_stepped"]

    def _catch_up(self) -> None:
        if self._lacks_state and (self.structure is not None or any(hook.state_dict() for hook in self.acting)):
            log_on_first_rank(
                f"the optimizer's state_dict that was loaded has no entry {METHODS_KEY!r}, so "
                f"{', '.join(method.name for method in self.methods)} cannot continue where they were, and auto may "
                f"choose too low a rate; save the whole of optimizer.state_dict(), or run.state_dict()"
            )
        self._lacks_state = False
        super()._catch_up()
