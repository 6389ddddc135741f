"""The saved state of a training: as one ``state_dict``, or divided between those of the model and the optimizer.

The optimizer's also holds the state of all methods: see ``packed_state.py``. The model's keeps its usual keys.
"""

from typing import Any

from torch.optim import Optimizer, preserve_state_dtype_on_load

from structlearn.migrations.loop_state import upgrade_loop_state
from structlearn.scala.layer_conversion import adapted_outputs
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.shards import copy_if_sharded
from structlearn.training.saved_options import default_dropouts, keep_published_scaling, methods_with_attention
from structlearn.training.state_check import check_state_fits
from structlearn.training.user_loop.loop import METHODS_KEY, UserLoop
from structlearn.training.user_loop.packed_state import pack_methods_state, unpack_methods_state
from structlearn.training.user_loop.weight_loads import take_fingerprint


class SavedState:
    """Saves and loads the state of the core, together with that of a user's loop."""

    def __init__(self, loop: UserLoop) -> None:
        self._loop, self._core = loop, loop.core
        self._is_optimizer_plain = False
        """Whether the optimizer's state dict is used here, without the methods' state."""
        self._loading: dict[str, Any] | None = None
        """The methods' state, while the optimizer loads its own."""
        self.has_default_auto = False
        """Whether the first method is an `auto` that the user has not named."""

    @property
    def _method_names(self) -> list[str]:
        return [method.name for method in self._core.methods]

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the model, the optimizer and the methods."""
        optimizer = self._core.active_optimizer
        self._loop.pruned.load_now()
        with self._loop.training_weights(detaches=False), override_attribute(self, "_is_optimizer_plain", value=True):
            weights = self._core.model.state_dict()
            weights.update({name: copy_if_sharded(value) for name, value in weights.items()})
            return {
                "model": weights,
                "optimizer": None if optimizer is None else optimizer.state_dict(),
                **self._methods_state(),
            }

    def _methods_state(self) -> dict[str, Any]:
        core, loop = self._core, self._loop
        parts = core.state_parts()
        state = {
            "methods": self._method_names,
            **{name: parts.get(name) for name in ("plan", "head", "pruner", "acting")},
            "epochs": loop.epochs,
            "best": loop.best_score,
            "has_stepped": loop.loads.has_stepped,
        }
        optional = {
            **{name: parts.get(name) for name in ("sparsity", "regularizers", "auto_strength", "earlier_scores")},
            "units": core.unit_removal and list(core.unit_removal.units),
            "attention": methods_with_attention(core.methods),
            "adapted_outputs": adapted_outputs(core.model),
            "dropout_rate": next((dropout.rate for dropout in default_dropouts(core.regularizers)), None),
            "sizes": loop.sizes and loop.sizes.state_dict(),
            "step_cuts": loop.recorder and loop.recorder.state_dict(),
            "first_batch": loop.first_batch.state_dict(),
            "takes_turns": loop.takes_turns,
            "lacks_training_weights": loop.is_closed and loop.evaluation is not None and loop.loads.has_stepped,
            "parameters": loop.late and loop.late.names(),
        }
        return state | {key: value for key, value in optional.items() if value}

    def check_fits(self, state: dict[str, Any], *, partial: bool) -> None:
        """Raise ValueError unless a state can be loaded."""
        has_optimizer = None if partial else self._core.active_optimizer is not None
        check_state_fits(state, self._method_names, self._core.head, has_optimizer)

    def load_state_dict(self, state: dict[str, Any], *, partial: bool) -> None:
        """Load the result of :meth:`state_dict`. A `partial` one lacks the optimizer, and tensors of the model."""
        loop, optimizer = self._loop, self._core.active_optimizer
        state = upgrade_loop_state(state)
        is_from_sgd = self.has_default_auto and list(state["methods"]) == self._method_names[1:]
        if is_from_sgd:
            state["methods"] = self._method_names
        self.check_fits(state, partial=partial)
        with loop.training_weights():
            loop.pruned.discard()
            self._load_shape(state)
            loop.model.load_state_dict(state["model"], strict=not partial)
            if is_from_sgd:
                state["acting"] = self._add_default_auto(state["acting"])
            elif not partial and optimizer is not None:
                loop.arrange_parameters(state)
                with (
                    override_attribute(self, "_is_optimizer_plain", value=True),
                    preserve_state_dtype_on_load(preserve_dtype=False),  # the model may have another dtype by now
                ):
                    optimizer.load_state_dict(state["optimizer"])
            self._load_methods(state)
            loop.loads.resume({} if partial else None)

    def _add_default_auto(self, saved: list[Any]) -> list[Any]:
        """Return the states of all step hooks, given those of a training without `auto`, whose hooks start afresh."""
        self._core.warn(
            "this state was trained without auto, which is the default optimizer now and continues from its weights; "
            "to continue as before, call run.optimizer(torch.optim.SGD)"
        )
        of_auto, states = (self._core.rate_control, self._loop.evaluation), iter(saved)
        return [hook.state_dict() if hook in of_auto else next(states) for hook in self._core.acting]

    def _load_shape(self, state: dict[str, Any]) -> None:
        """Cut the model as the saved one was."""
        if self._core.awaits_example and "first_batch" in state:
            assert self._loop.recorder is not None
            self._loop.find_twins_before_load()
            self._loop.first_batch.resume(state["first_batch"], self._loop.recorder)
        elif self._core.awaits_example and state["pruner"]:
            raise ValueError("this state is from structlearn.prepare, and lacks the example; resume with prepare")
        self._loop.restore_options(state)
        if "adapted_outputs" not in state:
            keep_published_scaling(self._core.model)  # its weights may be loaded already, and the cuts rescale them
        # A teacher and the models of earlier sizes are copies of the model from before its later cuts.
        self._core.load_regularizers(state)
        if self._loop.sizes is not None:
            self._loop.sizes.load_state_dict(state.get("sizes", []))
        self._loop.manual_updates.stop()
        self._core.cut_to(state)

    def _load_methods(self, state: dict[str, Any]) -> None:
        """Load the methods' state, once the model has its shape and the optimizer its state."""
        loop = self._loop
        if "adapted_outputs" not in state:
            self._follow_unadapted_state()
        for dropout in default_dropouts(self._core.regularizers):
            if dropout.rate != state["dropout_rate"]:
                dropout.set_rate(state["dropout_rate"])
        self._core.cuts.load_state_dict(state)
        for hook, hook_state in zip(self._core.acting, state["acting"], strict=True):
            hook.load_state_dict(hook_state)
        if loop.recorder is not None and "step_cuts" in state:
            loop.recorder.load_state_dict(state["step_cuts"])
        loop.record_inputs()
        loop.epochs, loop.best_score = int(state["epochs"]), float(state["best"])
        loop.loads.has_stepped = bool(state["has_stepped"])
        loop.lacks_state = False
        loop.takes_turns = state.get("takes_turns", False)

    def _follow_unadapted_state(self) -> None:
        """Keep the published form of scaled layers if the loaded model has it. Otherwise warn if they adapt now."""
        keep_published_scaling(self._loop.model)
        if outputs := adapted_outputs(self._loop.model):
            self._core.warn(
                f"the scaled layers of this state were not adapted to the model's {outputs:,} outputs. The model keeps "
                f"its function, but ScaLP's penalty is weaker from now on, and each layer gets the adapted scaling at "
                f"its next cut. A state in the published form keeps that form once the model's state is loaded"
            )

    # --- inside the optimizer's state dict -------------------------------------------------------------

    def watch_optimizer(self, optimizer: Optimizer) -> None:
        """Add the methods' state to the optimizer's state dict."""
        optimizer.register_state_dict_post_hook(self._add_methods_state)
        # The cuts come before the optimizer's own state, and the hooks' state after it.
        optimizer.register_load_state_dict_pre_hook(self._before_optimizer_loads, prepend=True)
        optimizer.register_load_state_dict_post_hook(self._after_optimizer_loads)

    def _add_methods_state(self, optimizer: Optimizer, plain: dict[str, Any]) -> None:
        if self._is_optimizer_plain:
            return
        with self._loop.training_weights(detaches=False):
            plain[METHODS_KEY] = {
                **self._methods_state(),
                "hooks": [type(hook).__name__ for hook in self._core.acting],
                "training_values": self._loop.loads.training_values(),
                "fingerprint": take_fingerprint(self._core.model),
                **self._loop.exchange_state(),
            }
        pack_methods_state(plain, optimizer)

    def _before_optimizer_loads(self, optimizer: Optimizer, saved: dict[str, Any]) -> None:
        self._loading = None
        if self._is_optimizer_plain:
            return
        unpack_methods_state(saved)
        state = upgrade_loop_state(saved[METHODS_KEY]) if METHODS_KEY in saved else None
        if state is None and self._is_of_another_optimizer(saved, optimizer):
            self._core.warn(
                "the state_dict that was loaded is that of another kind of optimizer, so it is ignored, and the "
                "training begins again from the model's weights"
            )
            with override_attribute(self, "_is_optimizer_plain", value=True):
                saved.update(optimizer.state_dict())  # torch has given this hook a shallow copy
        elif state is None:
            self._loop.before_plain_optimizer_state()
            self._loop.lacks_state = bool(saved["state"]) and not self._loop.loads.is_resuming
            if self._loop.has_allocated_state:
                self._loop.loads.has_stepped = True  # so that auto does not take the checkpoint for a pretrained model
            self._loop.loads.resume({})
        elif not self._only_resets_optimizer(state):
            with self._loop.loading_optimizer():
                self._load_layout(state)
            self._loading = state
        self._loop.restore_training_weights()  # the average belongs to the state that is about to be replaced

    def _is_of_another_optimizer(self, saved: dict[str, Any], optimizer: Optimizer) -> bool:
        """Return whether a checkpoint is from before the script had an optimizer that holds an average."""
        return self._loop.evaluation is not None and not optimizer.defaults.keys() <= saved["param_groups"][0].keys()

    def _only_resets_optimizer(self, state: dict[str, Any]) -> bool:
        """Return whether a state is from before the first step, or from an earlier level of a lottery ticket."""
        if self._core.sparsifier is not None and "sparsity" in state and self._loop.loads.has_stepped:
            return len(state["sparsity"]["levels"]) < len(self._core.sparsifier.levels) or not state["has_stepped"]
        return self._loop.loads.has_stepped and not state["has_stepped"]

    def _load_layout(self, state: dict[str, Any]) -> None:
        """Give the model the shape, and the optimizer the groups, that the optimizer's own state needs."""
        if state["methods"] == self._method_names or state["plan"] or state["head"] is not None:
            self.check_fits(state, partial=True)
            self._load_shape(state)
        if weights := self._loop.pruned.take_if_fitting():
            self._core.model.load_state_dict(weights, strict=False)
        self._loop.arrange_parameters(state)

    def _after_optimizer_loads(self, _optimizer: Optimizer) -> None:
        state, self._loading = self._loading, None
        if state is None:
            return
        if state.get("lacks_training_weights"):
            self._core.warn(
                "this state_dict was saved after optimizer.close(), which replaced the training weights by their "
                "average. The training continues from that average, so it differs from an uninterrupted one; to resume "
                "exactly, save before close()"
            )
        with self._loop.loading_optimizer(state.get("exchange", {}).get("step", 0)):
            if state["methods"] == self._method_names:
                self._load_methods(state)
            else:
                self._load_shared_hooks(state)
            self._loop.loads.resume(state["training_values"] if state["has_stepped"] else None, state["fingerprint"])

    def _load_shared_hooks(self, state: dict[str, Any]) -> None:
        """Begin a new stage of a training with other methods. Those that it shares with the last one continue."""
        if not self._loop.loads.has_stepped:
            self._loop.before_first_step()  # new methods begin with the weights that have been loaded
        saved = dict(zip(state["hooks"], state["acting"], strict=True))
        for hook in self._core.acting:
            if type(hook).__name__ in saved:
                hook.load_state_dict(saved[type(hook).__name__])
        self._loop.loads.has_stepped = state["has_stepped"]
