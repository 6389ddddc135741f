"""One trial: a copy of the model is cut, and its forward pass must give the shapes that the trace predicts."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.structure.channel_tracing import TraceResult, output_tensors
from structlearn.structure.coupled_sets import Layout
from structlearn.structure.cut import Cut
from structlearn.structure.label_tracker import find_tensors
from structlearn.structure.layer_sizes import update_layer_sizes
from structlearn.structure.meta_device_shortcuts import OperatorRunner
from structlearn.structure.module_calls import ShapeLabels, watch_modules
from structlearn.structure.plan import Plan
from structlearn.structure.reasons import Reason, failure_reason
from structlearn.structure.residual_blocks import Block, Skip
from structlearn.structure.surgery import cut_tensors
from structlearn.torch_utils.attention import use_prunable_attention
from structlearn.torch_utils.example_inputs import call_with_arguments, place_arguments
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import model_device, preserve_python_rng_state, preserve_rng_state
from structlearn.torch_utils.unfused_kernels import unfused_kernels


class Failure(NamedTuple):
    """Where and why a trial has failed."""

    history: list[str]
    """The modules whose calls began or ended before, in that order."""
    running: list[str]
    """The modules that were running, from the outermost on."""
    problem: Reason


class _WrongShapeError(Exception):
    """A reshape has run, but has taken the removed entries from another axis. Its argument is the reason."""


class _ShapeRecorder(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seen: list[set[tuple[int, ...]]] = [set()]
        """For each running module, the shapes of the tensors that it has made itself."""
        self._runner = OperatorRunner()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = self._runner.of(func, args, kwargs or {})
        self.seen[-1].update(tuple(each.shape) for each in find_tensors(output))
        return output


@contextmanager
def trial_context(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Return the context for runs of a model's cut copies, which leaves the random generators as they were."""
    with preserve_rng_state(device), preserve_python_rng_state(), unfused_kernels(model), torch.no_grad():
        yield


def skippable_blocks(
    model: nn.Module, arguments: tuple[Any, ...], traced: TraceResult, blocks: dict[str, Block]
) -> dict[str, Block]:
    """Return blocks without which the model runs. It may need more of one than a trace shows, such as a size."""
    if not blocks:
        return {}
    trial = copy_model(model, "meta" if traced.on_meta else None, lazy=True)
    arguments = place_arguments(model, arguments, model_device(trial))

    # `trial` is an argument, because a recursive closure is a cycle that would keep the copy alive.
    def skip(trial: nn.Module, names: list[str]) -> list[str]:
        modules = [trial.get_submodule(name) for name in names]
        forwards = [vars(module).get("forward") for module in modules]
        for name, module in zip(names, modules, strict=True):
            module.forward = Skip(blocks[name].outputs)
        with suppress(Exception), _ShapeRecorder():  # a forward pass may raise any error
            if [each.shape for each in output_tensors(call_with_arguments(trial, arguments))] == traced.outputs:
                return names
        for module, forward in zip(modules, forwards, strict=True):
            del module.forward
            if forward is not None:
                module.forward = forward
        return [*skip(trial, names[:half]), *skip(trial, names[half:])] if (half := len(names) // 2) else []

    with trial_context(model, model_device(trial)):
        return {name: blocks[name] for name in skip(trial, list(blocks))}


class TrialCut:
    """A cut copy of a model, which can be run again and again while its attributes are changed.

    Args:
        model: The model. It is not changed.
        arguments: Its example.
        layout: Its sets.
        widths: The width of each set in the copy.
    """

    def __init__(self, model: nn.Module, arguments: tuple[Any, ...], layout: Layout, widths: Mapping[str, int]) -> None:
        traced = layout.traced
        self.layout, self.widths = layout, widths
        self.model = copy_model(model, "meta" if traced.on_meta else None, lazy=True)
        self._device = model_device(model)
        self._arguments = place_arguments(model, arguments, "meta" if traced.on_meta else self._device)
        plan = Plan({name: tuple(range(width)) for name, width in widths.items()})
        cut = Cut(plan, 1, layout.axes, layout.sets, dict(self.model.named_parameters()), states=traced.states)
        cut_tensors(self.model, cut, {})
        update_layer_sizes(self.model, cut)
        use_prunable_attention(self.model)
        kept = [np.arange(len(units)) < widths[name] for name, units in layout.sets.items()]
        self._stays = np.concatenate([*kept, [True]])  # the last entry is for units that are never cut
        self._expected: dict[str, list[dict[tuple[int, ...], tuple[str, int]]]] = {}
        """For each call of each module, the shapes that must occur in it, each with its line of code."""
        for call in traced.calls:
            self._expected.setdefault(call.name, []).append({self._shape(axes): line for axes, line in call.splits})
        self._history, self._running, self._calls = list[str](), list[str](), dict[str, int]()
        self._shapes = _ShapeRecorder()

    def _shape(self, axes: ShapeLabels) -> tuple[int, ...]:
        units_of = self.layout.units_of
        return tuple(size if labels is None else int(self._stays[units_of(labels)].sum()) for size, labels in axes)

    def run(self) -> Failure | None:
        """Run the copy in the modes in which the model was traced; return None if all is as expected."""
        traced = self.layout.traced
        self._history, self._running, self._calls, self._shapes = [], [], {}, _ShapeRecorder()
        hooks = watch_modules(self.model, self._enter, self._leave)
        try:
            with trial_context(self.model, self._device):
                outputs = self._outputs(training=False)
                for number, (output, shape) in enumerate(zip(outputs, traced.outputs, strict=True)):
                    if output.shape != shape and number not in traced.state_outputs:
                        problem = f"its output has the shape {tuple(output.shape)}, not {tuple(shape)}"
                        return Failure(self._history, [""], Reason(problem))
                if traced.needs_training:
                    self._outputs(training=True)
        except _WrongShapeError as error:
            return Failure(self._history, self._running, error.args[0])
        except Exception as error:  # noqa: BLE001  a forward pass may raise any error
            return Failure(self._history, self._running, failure_reason(error))
        finally:  # the hooks form a cycle, which would keep the copy's memory until the next garbage collection
            for hook in hooks:
                hook.remove()
        return None

    def _outputs(self, *, training: bool) -> list[Tensor]:
        self.model.train(training)
        with self._shapes:
            return output_tensors(call_with_arguments(self.model, self._arguments))

    def _enter(self, name: str, *_: Any) -> None:
        self._history.append(name)
        self._running.append(name)
        self._shapes.seen.append(set())

    def _leave(self, name: str, *_: Any) -> None:
        number, seen = self._calls.get(name, 0), self._shapes.seen.pop()
        self._calls[name] = number + 1
        for shapes in [] if self.model.training else self._expected.get(name, [])[number : number + 1]:
            if missing := [each for each in shapes if each not in seen]:
                problem = f"when its layers are smaller, a reshape does not give the shape {missing[0]}"
                raise _WrongShapeError(Reason(problem, *shapes[missing[0]]))
        self._history.append(name)
        self._running.pop()
