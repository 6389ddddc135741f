"""The example of a training that was given none: the calls that the script has made for its first step."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import asdict
from itertools import islice
from typing import Any

import torch
from torch import nn

from structlearn.budget import StepPruner
from structlearn.rebuild.pruned_shape import PrunedShape, all_tensors, describe_shape, placeholder_tensors
from structlearn.rebuild.pruned_state import resize_model
from structlearn.structure.uncut_sizes import was_cut
from structlearn.torch_utils.example_inputs import KeywordArguments
from structlearn.training.core import TrainingCore
from structlearn.training.user_loop.made_up_inputs import made_up_arguments
from structlearn.training.user_loop.pruned_weights import PrunedWeights
from structlearn.training.user_loop.recent_inputs import InputRecorder, RecordedCall

Calls = dict[str, list[Any]]
"""The positional and the keyword arguments of one call of each part, by name; that of the model itself is empty."""


class FirstBatch:
    """Begins the pruning in the first step, or when a state is loaded.

    Rejected: beginning in the forward pass, which may be compiled, under autocast, or an evaluation on one rank.

    Args:
        core: The model with its methods.
        pruned: Holds weights back until the model has their shapes.
        copyable: Returns a context in which the model has none of the loop's hooks.
        after_begin: Called once the core has its pruner.
    """

    def __init__(
        self,
        core: TrainingCore,
        pruned: PrunedWeights,
        copyable: Callable[[], AbstractContextManager[None]],
        after_begin: Callable[[], None],
    ) -> None:
        self._core, self._model, self._pruned = core, core.model, pruned
        self._copyable, self._after_begin = copyable, after_begin
        self._calls: Calls = {}
        self._missed_steps = 0
        self._state: dict[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the calls with made-up data, and the shape that the model had then; empty until pruning has begun."""
        if not self._state:
            return {}
        calls = [[made_up_arguments(arguments), *rest] for arguments, *rest in self._state["calls"]]
        return {**self._state, "calls": calls}

    def before_step(self, recorder: InputRecorder) -> None:
        """Begin with the calls of this step. Only those of a first step may have gone unseen."""
        calls = recorder.latest_calls()
        if not self._missed_steps and (not calls or not {call.part for call in calls}.issuperset(recorder.direct)):
            self._missed_steps = 1
            return
        if not calls:
            raise RuntimeError(
                "pruning follows a batch through the model, but none of its modules was called with gradients; train "
                "with model(inputs)"
            )
        recorder.in_evaluation = not any(self._model.get_submodule(call.part).training for call in calls)
        shape = asdict(describe_shape(self._model))
        self._begin({"calls": list(map(list, calls)), "shape": shape, "sizes": self._sizes()}, recorder)
        pruner = self._core.pruner
        assert isinstance(pruner, StepPruner)
        pruner.steps = self._missed_steps
        if (
            pruner.merges
            and self._core.cuts.is_above_size
            and getattr(self._core.unit_removal, "distill", False) is None
        ):
            self._core.warn(
                "budget prunes this pretrained model without distillation, which adds to the loss and so needs "
                "structlearn.prepare; with distill=False there is no such warning"
            )

    def resume(self, state: dict[str, Any], recorder: InputRecorder) -> None:
        """Begin as a saved training did. A model that has its pruned weights already gets them again after the cuts."""
        if was_cut(self._model) or state["shape"]["uncut_shapes"]:
            tensors = {name: tensor.detach() for name, tensor in all_tensors(self._model).items()}
            self._pruned.hold(tensors)
            self._resize(state["shape"], placeholder_tensors(self._model, state["sizes"]))
        self._begin(state, recorder)

    def resize_for(self, cuts: dict[str, Any], weights: dict[str, Any]) -> None:
        """Give the model the shape of pruned weights that are used without the optimizer's state."""
        if "shape" in cuts:
            self._resize(cuts["shape"], cuts["buffers"] | weights)

    def _sizes(self) -> dict[str, list[int]]:
        return {name: list(tensor.shape) for name, tensor in all_tensors(self._model).items()}

    def _resize(self, shape: dict[str, Any], tensors: dict[str, Any]) -> None:
        with self.resizing():
            own = self._model.state_dict() | dict(self._model.named_buffers())
            known = {name: tensors.get(name, value) for name, value in own.items()}
            resize_model(self._model, PrunedShape(**shape), known)

    @contextmanager
    def resizing(self) -> Iterator[None]:
        """Let the methods and wrappers follow a model that gets other sizes within the block, before its first step."""
        with self._copyable():
            yield
            for hook in self._core.acting:
                hook.after_init()
        self._core.wrappers.invalidate(set(map(id, self._model.parameters())))

    def _begin(self, state: dict[str, Any], recorder: InputRecorder) -> None:
        calls = [RecordedCall(*call) for call in state["calls"]]
        self._calls = {call.part: recorder.arguments_for(self._model, call) for call in calls}
        try:
            with torch.autocast(next(self._model.parameters()).device.type, enabled=False):
                self._core.begin_pruning(_as_example(self._calls))
        except ValueError as error:
            if len(calls) > 1:
                error.add_note(
                    f"The script calls {', '.join(self._calls)} one by one, so their inputs and outputs keep their "
                    f"sizes. To prune these too, call them in one module's forward."
                )
            raise
        self._state = state
        self._after_begin()

    @contextmanager
    def taking_example(self) -> Iterator[None]:
        """Let the model and its copies take the example within the block."""
        attributes = vars(self._model)
        has_parts = "" not in self._calls
        with ExitStack() as stack:
            if self._calls:
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            # The `forward` that accelerate sets for mixed precision would trace and count under autocast.
            if self._calls and "forward" in attributes and (has_parts or "_original_forward" in attributes):
                stack.callback(attributes.update, forward=attributes.pop("forward"))
            if self._calls and has_parts:
                attributes["forward"] = PartsForward(self._model, self._calls)
                stack.callback(attributes.pop, "forward")
            yield


def _as_example(calls: Calls) -> tuple[Any, ...]:
    if "" in calls:
        args, kwargs = calls[""]
        return (*args, KeywordArguments(kwargs)) if kwargs else tuple(args)
    return tuple(value for args, kwargs in calls.values() for value in (*args, *kwargs.values()))


class PartsForward:
    """A forward pass that calls parts of a model, and returns all their outputs. It is copied with the model."""

    takes_only_example = True
    """Trials of the user's own calls need the model's `forward`."""

    def __init__(self, model: nn.Module, calls: Calls) -> None:
        self._model = model
        self._signatures = [(name, len(args), list(kwargs)) for name, (args, kwargs) in calls.items()]

    def __call__(self, *example: Any) -> Any:
        """Give each part its share of the arguments."""
        values, outputs = iter(example), []
        for name, count, keys in self._signatures:
            args = list(islice(values, count))
            outputs.append(self._model.get_submodule(name)(*args, **{key: next(values) for key in keys}))
        return outputs[0] if len(outputs) == 1 else tuple(outputs)
