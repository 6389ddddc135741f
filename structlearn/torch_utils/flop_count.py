"""Count the FLOPs of a forward pass with torch's counter."""

import math
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from structlearn.torch_utils.attention import without_attention_fast_path
from structlearn.torch_utils.example_inputs import (
    Example,
    argument_tensors,
    call_with_arguments,
    example_arguments,
    needs_gradients,
)
from structlearn.torch_utils.fused_attention import FusedAttention
from structlearn.torch_utils.meta_branches import same_on_all_branches
from structlearn.torch_utils.operator_flops import OperatorCounter
from structlearn.torch_utils.repeated_sample import CheckIndices, has_only_samples, repeat_first_sample
from structlearn.torch_utils.restore_state import model_device, override_attribute, trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating

type FlopCounter = Callable[[nn.Module, Example], dict[str, float]]
"""`flops_by_module`, or a function with its results."""
_MAX_EXPERTS = 512


class SkipWideProducts(TorchDispatchMode):
    """Returns zeros for matrix products and the CPU's attention, which a count within this mode still sees.

    Layers with few outputs are computed, because they may be routers, which decide what else runs.
    """

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        aten = torch.ops.aten
        if func is aten._scaled_dot_product_flash_attention_for_cpu.default:  # noqa: SLF001 - torch's name
            query = args[0]
            return torch.zeros_like(query), torch.zeros(query.shape[:-1], device=query.device)
        is_linear = func in {aten.mm.default, aten.addmm.default}
        if func is aten.bmm.default or (is_linear and args[-1].shape[-1] > _MAX_EXPERTS):
            left, right = args[-2:]
            return torch.zeros((*left.shape[:-1], right.shape[-1]), dtype=left.dtype, device=left.device)
        return func(*args, **(kwargs or {}))


class _InnerSizes(TorchDispatchMode):
    """Collects the lengths over which matrix products sum."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch's base class
        self.sizes: set[int] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        aten = torch.ops.aten
        if func in {aten.mm.default, aten.addmm.default, aten.bmm.default, aten.baddbmm.default}:
            self.sizes.add(args[-1].shape[-2])
        return func(*args, **(kwargs or {}))


class _CountedAttention(FusedAttention):
    """Counts attention as its two matrix products, whichever kernel runs it. A kernel's own count includes padding.

    Attributes:
        correction: What must be added to the counter's total.
        key_lengths: The numbers of positions that were attended to.
    """

    def __init__(self, counter: OperatorCounter) -> None:
        super().__init__()
        self._counter, self.correction = counter, 0
        self.key_lengths: set[int] = set()

    def attend(self, query: Tensor, key: Tensor, value: Tensor, *args: Any, **options: Any) -> Tensor:
        before = self._counter.get_total_flops()
        output = super().attend(query, key, value, *args, **options)
        if not query.is_nested:
            flops = 2 * math.prod(output.shape[:-1]) * key.shape[-2] * (query.shape[-1] + value.shape[-1])
            self.correction += flops - (self._counter.get_total_flops() - before)
            self.key_lengths.add(key.shape[-2])
        return output


class _Pass(NamedTuple):
    """What a forward pass has shown."""

    flops: Counter[str]
    """Those of each module, for all samples together."""
    output_lengths: list[int]
    """The length of each tensor that the model has returned, except scalars."""
    key_lengths: set[int]
    """The numbers of positions that its attention has summed over."""


def count_flops(model: nn.Module, example: Example) -> int:
    """Return the FLOPs of a model's forward pass for one sample, in evaluation mode.

    Matrix products, convolutions, attention and FFTs count, also those of derivatives that the forward pass takes. A
    multiplication with its addition is two FLOPs, and eight in a product of complex matrices. An FFT of N points is
    5 N log2(N), and half of that for a real signal. A complex convolution is three real ones, as torch computes it.
    The model's state and all random generators are left as they were.

    The result does not depend on the size of the batch. Work on all pairs of samples, such as a similarity matrix,
    and work that a batch needs only once, such as encoding class prototypes, count as in a batch of one.

    Args:
        model: The model.
        example: A batch on the model's device, or a tuple or dict of its arguments. The length of its first tensor is
            the number of samples. If the model does not treat them as separate samples, as when that axis is time or
            the nodes of a graph, the count of the whole example is divided by that length.
    """
    return round(sum(flops_by_module(model, example).values()))


def flops_by_module(model: nn.Module, example: Example) -> dict[str, float]:
    """Return the FLOPs for one sample of each module that is called, without those of the modules that it calls."""
    arguments = example_arguments(model, example)
    samples = batch_size_of(arguments)
    means = {name: flops / samples for name, flops in _count_pass(model, arguments).flops.items()}
    if samples > 1:
        with suppress(Exception):  # the model may take no other batch size, and raise anything
            return means | _batch_dependent_flops(model, arguments, means)
    return means


def _batch_dependent_flops(model: nn.Module, arguments: tuple[Any, ...], means: dict[str, float]) -> dict[str, float]:
    """Return the FLOPs in a batch of one, for the modules whose work is not proportional to the number of samples.

    The trials repeat one sample. So a module whose work depends on the data, such as an expert, keeps its mean.
    """
    samples = batch_size_of(arguments)

    def count(copies: int) -> _Pass:
        with warnings.catch_warnings(action="ignore"), CheckIndices():  # type: ignore[no-untyped-call]  # torch's class
            return _count_pass(model, repeat_first_sample(arguments, samples, copies))

    one = None
    with suppress(Exception):  # as with batch statistics, or a `squeeze()`
        one = count(1).flops
    if one is not None and dict(one) == means:
        return {}
    with _InnerSizes() as sums_of_two:
        two = count(2)
    with _InnerSizes() as sums_of_four:
        four = count(4)
    if sums_of_two.sizes | two.key_lengths != sums_of_four.sizes | four.key_lengths:
        return {}  # a product sums over the first axis, as attention does over time
    if one is None:
        three = count(3).flops
        one = Counter({name: 3 * two.flops[name] - 3 * three[name] + four.flops[name] for name in means})  # a parabola
    # Otherwise a constant cost may be that of a head on pooled rows, or that of inputs which were left whole.
    are_separate = two.output_lengths != four.output_lengths and has_only_samples(arguments, samples)
    dependent: dict[str, float] = {}
    for name in means:
        excess = four.flops[name] - 2 * two.flops[name]
        if excess > 0 or (excess < 0 and are_separate):
            dependent[name] = max(one[name], 0)
    return dependent


def is_count_per_sample(model: nn.Module, example: Example, counter: FlopCounter, counted: float) -> bool:
    """Return whether `counted`, the counter's total for an example, is known to hold for any number of samples."""
    arguments = example_arguments(model, example)
    samples = batch_size_of(arguments)

    def count(copies: int) -> int:
        with warnings.catch_warnings(action="ignore"), CheckIndices():  # type: ignore[no-untyped-call]  # torch's class
            return round(sum(counter(model, repeat_first_sample(arguments, samples, copies)).values()))

    with suppress(Exception):
        if samples == 1 or count(1) == round(counted):
            return True
    with suppress(Exception):
        return count(2) == count(4)
    return False


def _count_pass(model: nn.Module, arguments: tuple[Any, ...]) -> _Pass:
    count = partial(_count_branch, model, arguments)
    return same_on_all_branches(count) if model_device(model).type == "meta" else count()


def _count_branch(model: nn.Module, arguments: tuple[Any, ...]) -> _Pass:
    counter = OperatorCounter()
    attention = _CountedAttention(counter)
    own: Counter[str] = Counter()
    running, counted, differentiated = [""], 0, ""

    def add_to_running_module() -> None:
        nonlocal counted, differentiated
        total = counter.get_total_flops() + attention.correction
        own[differentiated or running[-1]] += total - counted
        counted, differentiated = total, ""

    def enter(name: str, *_: Any) -> None:
        add_to_running_module()
        running.append(name)

    def leave(_module: nn.Module, _inputs: Any, output: Any) -> None:
        add_to_running_module()
        name = running.pop()
        if own[name] and isinstance(output, Tensor) and output.grad_fn is not None:
            stack.callback(output.register_hook(partial(enter_backward, name)).remove)

    def enter_backward(name: str, _gradient: Tensor) -> None:
        # A derivative through a layer shrinks with that layer, so a budget must see it there.
        nonlocal differentiated
        add_to_running_module()
        differentiated = name

    def stop_gradients(*_: Any) -> None:
        torch.set_grad_enabled(needs_gradients(model))

    with trial_pass(model), evaluating(model), _countable_kernels(), ExitStack() as stack:
        # The model's own hooks run with gradients: without, that of `auto` would recompute BatchNorm statistics.
        stack.callback(model.register_forward_pre_hook(stop_gradients).remove)
        for name, module in model.named_modules():
            if name:
                stack.callback(module.register_forward_pre_hook(partial(enter, name), prepend=True).remove)
                stack.callback(module.register_forward_hook(leave).remove)
        with counter, attention:
            outputs = call_with_arguments(model, arguments)
            add_to_running_module()
    lengths = [len(leaf) for leaf in tree_leaves(outputs) if isinstance(leaf, Tensor) and leaf.dim()]
    return _Pass(own, lengths, attention.key_lengths)


def batch_size_of(arguments: tuple[Any, ...]) -> int:
    """Return the length of the first tensor among a model's arguments; 1 if there is none."""
    return next((len(each) for each in argument_tensors(arguments) if each.dim() and len(each)), 1)


@contextmanager
def _countable_kernels() -> Iterator[None]:
    """Turn off the fused kernels of whole recurrent and attention layers, for which the counter has no formula."""
    with (
        override_attribute(torch.backends.mkldnn, "enabled", value=False),
        override_attribute(torch.backends.cudnn, "enabled", value=False),
        without_attention_fast_path(),
    ):
        yield
