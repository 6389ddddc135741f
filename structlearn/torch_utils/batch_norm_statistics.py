"""Recompute BatchNorm running statistics for weights that they were not collected with, such as averaged ones."""

from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments, place_arguments
from structlearn.torch_utils.restore_state import override_attribute, preserve_rng_state, preserve_values
from structlearn.torch_utils.train_eval_modes import evaluating


def tracking_batch_norms(model: nn.Module) -> dict[str, Any]:
    """Return the BatchNorm layers that track running statistics, by name."""
    kinds = _BatchNorm, nn.LazyBatchNorm1d, nn.LazyBatchNorm2d, nn.LazyBatchNorm3d  # lazy until called, even if loaded
    layers = model.named_modules()
    return {name: each for name, each in layers if isinstance(each, kinds) and each.track_running_stats}


@torch.no_grad()
def recompute_batch_norm_statistics(
    model: nn.Module,
    inputs: Iterable[Example],
    *,
    frozen: Collection[str] = (),
    total: Callable[[Tensor], Tensor] = lambda sums: sums,
    forward: Callable[[nn.Module, Any], object] | None = None,
) -> None:
    """Set each BatchNorm's running statistics to their mean over `inputs`. All else, including RNG state, is unchanged.

    The other layers run in evaluation mode, as they will when the statistics are used: dropout would raise the
    variances. A BatchNorm that no batch reaches keeps its statistics.

    Args:
        model: The model.
        inputs: The batches; they are not read if there is no BatchNorm.
        frozen: Names of BatchNorm layers that keep their statistics.
        total: An all-reduce that sums a tensor over processes, if each process has different batches.
        forward: Runs the model on a batch. By default the batch is moved to the device and passed as an example.
    """
    norms = tracking_batch_norms(model)
    if not norms:
        return
    device = next(iter(norms.values())).running_mean.device
    sums = {
        norm: torch.zeros(1 + 2 * len(norm.running_mean), dtype=torch.float64, device="cpu") for norm in norms.values()
    }

    def collect(norm: Any, *_: Any) -> None:
        sums[norm] += _accumulated_sums(norm)
        norm.num_batches_tracked.zero_()

    with evaluating(model), preserve_rng_state(device), ExitStack() as stack:
        stack.enter_context(preserve_values(each for norm in sums for each in _running_buffers(norm)))
        for name, norm in norms.items():
            stack.enter_context(override_attribute(norm, "training", name not in frozen))
            stack.enter_context(override_attribute(norm, "momentum", None))  # all batches count equally
            norm.num_batches_tracked.zero_()
        for norm in sums:
            # A running mean in 16 bits stops moving after a few hundred batches, so collect it after each call.
            if norm.running_mean.element_size() < 4:
                stack.enter_context(norm.register_forward_hook(collect))
        for batch in inputs:
            (forward or partial(_call_with_example, device=device))(model, batch)
        for norm in sums:
            collect(norm)
    totals = total(torch.cat(list(sums.values()))).split(list(map(len, sums.values())))
    for norm, found in zip(sums, totals, strict=True):
        if found[0]:
            torch.foreach.copy_([norm.running_mean, norm.running_var], (found[1:] / found[0]).chunk(2))


@torch.no_grad()
def pool_batch_norm_statistics(model: nn.Module, total: Callable[[Tensor], Tensor], *, has_data: bool = True) -> None:
    """Replace each process's running statistics by those of all their data together. Collective.

    The variance includes that between the processes' means. With five classes a rank, that gained an MLP three points.

    Args:
        model: The model, with the same weights in all processes.
        total: An all-reduce that sums a tensor over processes.
        has_data: Whether this process's statistics count.
    """
    norms = list(tracking_batch_norms(model).values())
    if not norms:
        return
    means, variances = [norm.running_mean for norm in norms], [norm.running_var for norm in norms]
    mean, variance = torch.cat(means).cpu().double(), torch.cat(variances).cpu().double()
    own = torch.stack([torch.ones_like(mean), mean, variance, mean.square()])
    sums = total(own if has_data else torch.zeros_like(own))
    mean, within, square = sums[1:] / sums[0]
    variance = within + (square - mean.square()).clamp(min=0)
    sizes = list(map(len, means))
    for buffer, values in zip([*means, *variances], [*mean.split(sizes), *variance.split(sizes)], strict=True):
        buffer.copy_(values)


def _call_with_example(model: nn.Module, example: Example, device: torch.device) -> None:
    call_with_arguments(model, place_arguments(model, example_arguments(model, example), device))


def _running_buffers(norm: Any) -> list[Tensor]:
    return [norm.running_mean, norm.running_var, norm.num_batches_tracked]


def _accumulated_sums(norm: Any) -> Tensor:
    """Return the number of a BatchNorm's batches, the sums of their means, and those of their variances."""
    means = torch.cat([norm.running_mean.new_ones(1), norm.running_mean, norm.running_var])
    return means.cpu().double() * int(norm.num_batches_tracked)
