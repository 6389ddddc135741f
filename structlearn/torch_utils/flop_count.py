"""Count the FLOPs of a forward pass with torch's counter."""

from __future__ import annotations

from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

from structlearn.torch_utils.attention import plain_attention_kernels
from structlearn.torch_utils.example_inputs import (
    Example,
    argument_tensors,
    call_with_arguments,
    example_arguments,
)
from structlearn.torch_utils.restore_state import override_attribute, trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


FlopCounter: TypeAlias = "Callable[[nn.Module, Example], dict[str, float]]"
"""`flops_by_module`, or a function with its results."""
_MAX_EXPERTS = 512


class SkipWideProducts(TorchDispatchMode):
    """Returns zeros for matrix products, which a count within this mode still sees.

    Layers with few outputs are computed, because they may be routers, which decide what else runs.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        aten = torch.ops.aten
        is_linear = func in {aten.mm.default, aten.addmm.default}
        if func is aten.bmm.default or (is_linear and args[-1].shape[-1] > _MAX_EXPERTS):
            left, right = args[-2:]
            return torch.zeros((*left.shape[:-1], right.shape[-1]), dtype=left.dtype, device=left.device)
        return func(*args, **(kwargs or {}))


def count_flops(model: nn.Module, example: Example) -> int:
    """Return the FLOPs of a model's forward pass for one sample, in evaluation mode.

    As in ``torch.utils.flop_counter``, only matrix products, convolutions and attention count, and a multiplication
    with its addition is two FLOPs. The model's state and all random generators are left as they were.

    Args:
        model: The model.
        example: A batch on the model's device, or a tuple or dict of its arguments. The count is divided by the length
            of its first tensor.
    """
    return round(sum(flops_by_module(model, example).values()))


def flops_by_module(model: nn.Module, example: Example) -> dict[str, float]:
    """Return the FLOPs for one sample of each module that is called, without those of the modules that it calls."""
    arguments = example_arguments(model, example)
    counter = FlopCounterMode(display=False)
    own: Counter[str] = Counter()
    running, counted = [""], 0

    def add_to_running_module() -> None:
        nonlocal counted
        total = counter.get_total_flops()
        own[running[-1]] += total - counted
        counted = total

    def enter(name: str, *_: Any) -> None:
        add_to_running_module()
        running.append(name)

    def leave(*_: Any) -> None:
        add_to_running_module()
        running.pop()

    def stop_gradients(*_: Any) -> None:
        torch.set_grad_enabled(False)
        for parameter in model.parameters():  # the counter fails on a view of a trained one as a module's argument
            stack.enter_context(override_attribute(parameter, "requires_grad", value=False))

    with trial_pass(model), evaluating(model), _countable_kernels(), ExitStack() as stack:
        # The model's own hooks run with gradients: without, that of `auto` would recompute BatchNorm statistics.
        if isinstance(model, torch.jit.ScriptModule):  # scripted modules take no hooks
            stop_gradients()
        else:
            stack.callback(model.register_forward_pre_hook(stop_gradients).remove)
        for name, module in model.named_modules():
            if name and not isinstance(module, torch.jit.ScriptModule):
                stack.callback(module.register_forward_pre_hook(partial(enter, name), prepend=True).remove)
                stack.callback(module.register_forward_hook(leave).remove)
        with counter:
            call_with_arguments(model, arguments)
            add_to_running_module()
    return {name: flops / batch_size_of(arguments) for name, flops in own.items()}


def batch_size_of(arguments: tuple[Any, ...]) -> int:
    """Return the length of the first tensor among a model's arguments; 1 if there is none."""
    return next((len(each) for each in argument_tensors(arguments) if each.dim() and len(each)), 1)


@contextmanager
def _countable_kernels() -> Iterator[None]:
    """Turn off the fused kernels for recurrent layers and attention, for which the counter has no formula."""
    with (
        override_attribute(torch.backends.mkldnn, "enabled", value=False),
        override_attribute(torch.backends.cudnn, "enabled", value=False),
        plain_attention_kernels(),
    ):
        yield
