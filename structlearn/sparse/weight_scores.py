"""Saliency scores of individual weights (SNIP, OBD, magnitude, random). The highest-scoring weights are kept."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from structlearn.interfaces.process_group import Collectives
from structlearn.sparse.prunable_layers import ByLayer, PrunableLayer
from structlearn.torch_utils.backend_precision import allow_rnn_gradients
from structlearn.torch_utils.example_inputs import (
    Example,
    arguments_to_device,
    call_with_arguments,
    example_arguments,
    place_arguments,
)
from structlearn.torch_utils.model_outputs import find_logits, output_field, with_logits
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.recomputation import without_reentrant_checkpoints
from structlearn.torch_utils.restore_state import override_attribute
from structlearn.torch_utils.seeding import make_generator
from structlearn.torch_utils.train_eval_modes import eval_modules, evaluating

Batches = Iterable[tuple[Example, Any]]
"""Pairs of a model's inputs and their targets."""
Criterion = Callable[[Any, Any], Tensor]
"""Returns the mean loss of a model's outputs against targets."""
CURVATURE_DRAWS: Final = 100
"""Number of random directions that estimate a batch's curvature; the error is then below 25 %."""
_SCALE_PROBES: Final = 8
"""Number of directions that estimate the scale of the loss's second derivatives. A poor estimate only adds variance."""


@dataclass(frozen=True)
class _PairedBatches:
    """Batches that a function turns into pairs of inputs and targets, each time they are read."""

    batches: Iterable[Any]
    pair: Callable[[Any], tuple[Example, Any]]

    def __iter__(self) -> Iterator[tuple[Example, Any]]:
        return map(self.pair, self.batches)


def checked_samples(
    batches: Iterable[Any], example: Example | None, pair: Callable[[Any], tuple[Example, Any]] | None = None
) -> tuple[Batches, Example | None]:
    """Return re-iterable batches, and the example, which defaults to the first batch's inputs.

    Batches may be dicts, hold one, or have several inputs, if a function `pair` splits one into inputs and targets.

    Raises:
        ValueError: the batches are not pairs of inputs and targets.
    """
    batches = list(batches) if iter(batches) is batches else batches
    first: Any = next(iter(batches), None)
    is_tuple = isinstance(first, tuple | list) and len(first) >= 2
    needs_split = isinstance(first, Mapping) or (is_tuple and (len(first) > 2 or isinstance(first[0], Mapping)))
    if pair is not None and needs_split:
        batches, first = _PairedBatches(batches, pair), pair(first)
    if first is not None and not (isinstance(first, tuple | list) and len(first) == 2):
        raise ValueError(f"batches are pairs, got a {type(first).__name__} as the first; give [(inputs, targets), ...]")
    return batches, first[0] if example is None and first is not None else example


def magnitude_scores(model: nn.Module, layers: Mapping[str, PrunableLayer]) -> ByLayer:
    """Return |w|. For Alrao's heads, use the head with the highest posterior."""
    best = model_traits(model).best_head()
    return {
        name: layer.copies(layer.weight.detach())[best * layer.skipped].abs().to("cpu", torch.float32)
        for name, layer in layers.items()
    }


def random_scores(layers: Mapping[str, PrunableLayer], chance: np.random.Generator) -> ByLayer:
    """Return independent uniform numbers."""
    return {name: torch.from_numpy(chance.random(layer.shape, np.float32)) for name, layer in layers.items()}


def snip_scores(
    model: nn.Module,
    layers: Mapping[str, PrunableLayer],
    batches: Batches,
    criterion: Criterion,
    processes: Collectives,
) -> ByLayer:
    """Return |w dL/dw| (Lee 2019), where L is the loss summed over all samples of all processes. Collective.

    Normalizations take the statistics of each batch, and their running ones stay as they are. Dropout and regularizers
    are off. The model's gradients are not touched.
    """

    def slopes(outputs: Any, targets: Any, weights: list[Tensor]) -> Sequence[Tensor]:
        return torch.autograd.grad(criterion(outputs, targets), weights, materialize_grads=True)

    sums, _ = _sum_over_batches("snip", model, layers, batches, slopes, processes)
    return {
        name: layer.copies(total.mul_(layer.weight.detach()).abs_()).sum(0).cpu()
        for (name, layer), total in zip(layers.items(), sums, strict=True)
    }


def obd_scores(
    model: nn.Module,
    layers: Mapping[str, PrunableLayer],
    batches: Batches,
    criterion: Criterion,
    processes: Collectives,
    *,
    seed: int,
    draws: int = CURVATURE_DRAWS,
) -> ByLayer:
    """Return H_ii w^2 / 2, the rise in mean loss when a weight is removed at a minimum (LeCun 1990). Collective.

    H is the Gauss-Newton matrix J' C J, where J is the Jacobian of the outputs and C the Hessian of the loss with
    respect to the outputs. Its diagonal is the mean of (J' a)(J' C b) over random a and b with E[a b'] = 1. This takes
    two backward passes per draw, and works for any layers and any loss. LeCun's recursion takes one pass, but drops the
    cross terms between units and is limited to perceptrons. The model is in the same mode as for :func:`snip_scores`.

    Every batch uses the same draws, so the result does not depend on which process has it.

    Raises:
        ValueError: there is no sample, the output is no tensor and has no `logits`, or the loss has no curvature.
    """

    def curvatures(outputs: Any, targets: Any, weights: list[Tensor]) -> Sequence[Tensor]:
        if (logits := find_logits(outputs)) is None:
            raise ValueError(
                f"obd needs a network that returns one tensor, got a {type(outputs).__name__}; take snip or magnitude"
            )
        if output_field(outputs, "loss") is not None:
            criterion(outputs, targets)  # it learns from the model's own loss how logits and targets line up
        back = partial(torch.autograd.grad, logits, weights, retain_graph=True, materialize_grads=True)
        sums = [torch.zeros_like(each, dtype=torch.float32) for each in weights]
        rng = make_generator(seed, "sparsity", 4)
        directions = _probe_directions(logits, lambda free: criterion(with_logits(outputs, free), targets), rng, draws)
        for one, other in directions:
            torch.foreach.addcmul_(sums, back(one), back(other), value=1 / draws)
        return sums

    sums, samples = _sum_over_batches("obd", model, layers, batches, curvatures, processes)
    if not any(total.any() for total in sums):
        raise ValueError("obd scores weights by the loss's curvature, and this loss has none; take snip or magnitude")
    return {
        name: layer.copies(total.clamp_(min=0).mul_(layer.weight.detach().square() / (2 * samples))).sum(0).cpu()
        for (name, layer), total in zip(layers.items(), sums, strict=True)
    }


def _probe_directions(
    outputs: Tensor, loss: Callable[[Tensor], Tensor], rng: np.random.Generator, draws: int
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield pairs of a and C b, with a = s e and b = e / s for random signs e.

    s^2 is about the size of each row of C. With s = 1, the many confident outputs of a trained model, which have no
    curvature, would add noise that drowns the few that have some.
    """
    free = outputs.detach().requires_grad_()
    (slope,) = torch.autograd.grad(loss(free), free, create_graph=True)
    if not slope.requires_grad:
        return

    def curved(direction: Tensor) -> Tensor:
        return torch.autograd.grad(slope, free, direction, retain_graph=True, materialize_grads=True)[0]

    tries = (torch.from_numpy(rng.standard_normal(free.shape)).to(free) for _ in range(_SCALE_PROBES))
    size = torch.stack([curved(each).abs() for each in tries]).mean(0).sqrt()
    for _ in range(draws):
        signs = torch.from_numpy(2.0 * rng.integers(2, size=free.shape) - 1).to(free)
        yield signs * size, curved(torch.where(size > 0, signs / size, 0))


def _sum_over_batches(
    score: str,
    model: nn.Module,
    layers: Mapping[str, PrunableLayer],
    batches: Batches,
    of_batch: Callable[[Any, Any, list[Tensor]], Sequence[Tensor]],
    processes: Collectives,
) -> tuple[list[Tensor], int]:
    """Sum the per-batch means of `of_batch` over all samples of all processes. Return the sums and the sample count."""
    weights = [layer.weight for layer in layers.values()]
    sums, samples = [torch.zeros_like(each, dtype=torch.float32) for each in weights], 0
    with _scoring_mode(model), without_reentrant_checkpoints():
        for inputs, given in batches:
            (targets,) = arguments_to_device((given,), weights[0].device)
            count = len(targets) if isinstance(targets, Tensor) and targets.dim() else 1
            outputs = call_with_arguments(
                model, place_arguments(model, example_arguments(model, inputs), weights[0].device)
            )
            for total, mean in zip(sums, of_batch(outputs, targets, weights), strict=True):
                total.add_(mean, alpha=count)
            samples += count
    if not (samples := int(processes.all_reduce(torch.tensor([samples], device="cpu")))):
        raise ValueError(
            f"{score} scores weights by the loss of samples, and got none; give batches=[(inputs, targets)]"
        )
    return [processes.all_reduce(total) for total in sums], samples


@contextmanager
def _scoring_mode(model: nn.Module) -> Iterator[None]:
    """Enable gradients in evaluation mode, but let normalization layers use batch statistics unless they are frozen."""
    frozen = set(eval_modules(model))
    norms = [each for name, each in model.named_modules() if isinstance(each, _NormBase) and name not in frozen]
    with evaluating(model), torch.enable_grad(), allow_rnn_gradients(model), ExitStack() as stack:
        for norm in norms:
            norm.training = True
            stack.enter_context(override_attribute(norm, "track_running_stats", value=False))
        yield
