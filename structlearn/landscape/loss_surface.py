"""Evaluate the loss on a grid over a slice of weight space."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from structlearn.arguments.checks import check_choice
from structlearn.landscape.slices import Axis, Point, Slice
from structlearn.torch_utils.batch_norm_statistics import recompute_batch_norm_statistics, tracking_batch_norms
from structlearn.torch_utils.restore_state import preserve_weights, seed_generators
from structlearn.torch_utils.train_eval_modes import set_train_mode

type Batch = tuple[Tensor, Tensor]
type Loss = Callable[[Tensor, Tensor], Tensor]


class Surface(NamedTuple):
    """Losses on a grid."""

    axes: tuple[Axis, ...]
    """Values of each coordinate."""
    loss: np.ndarray[Any, np.dtype[np.float64]]
    """Mean loss; `loss[i, j]` is at `axes[0][i]`, `axes[1][j]`."""
    marks: Sequence[Point]
    """Coordinates of the networks that the slice was made of."""


def measure(
    section: Slice,
    batches: Iterable[Batch],
    loss: Loss = cross_entropy,
    *,
    points: int | None = None,
    margin: float | None = None,
    statistics: Literal["kept", "anew"] | None = None,
    calibration: Iterable[Batch] | None = None,
) -> Surface:
    """Compute the loss on a grid of a slice, in evaluation mode. The network is left as it was.

    Args:
        section: The slice.
        batches: Pairs of inputs and targets. They are read once and kept, so that all points see the same samples.
        loss: Returns the mean loss of outputs against targets.
        points: Points along each axis; by default the slice's own number.
        margin: Reach of the grid beyond the networks; by default the slice's own.
        statistics: Running statistics of BatchNorm: `kept` as they are, or measured `anew` at each point, which takes a
            second pass. By default they are kept around one network, and recomputed between several.
        calibration: Batches on which statistics are measured; by default `batches`.

    Raises:
        TypeError: the slice is a network.
        ValueError: there are no batches, or an option is not allowed.
    """
    if isinstance(section, nn.Module):
        raise TypeError("got a network, but a slice is measured; give random_plane(network), or line(first, second)")
    axes = section.axes(points, margin)
    statistics = statistics or ("anew" if len(section.marks) > 1 else "kept")
    check_choice("statistics", statistics, ("kept", "anew"))
    if calibration is not None and statistics == "kept":
        raise ValueError("got batches for calibration, but statistics are kept; give statistics='anew', too")
    network = section.network
    with preserve_weights(network), torch.no_grad():
        kept = check_batches(batches)  # in here, for a DataLoader draws from torch's generator
        calibrating = drop_small_batches(kept if calibration is None else check_batches(calibration))
        samples, losses = sum(len(targets) for _, targets in kept), []
        for point in product(*(axis.tolist() for axis in axes)):
            move_to_point(section, point, batches_on_device(calibrating, network) if statistics == "anew" else None)
            total = sum(loss(network(x), y).double() * len(y) for x, y in batches_on_device(kept, network))
            losses.append(float(total) / samples)
    return Surface(axes, np.reshape(losses, [len(axis) for axis in axes]), section.marks)


def move_to_point(section: Slice, point: Point, calibration: Iterable[Batch] | None = None) -> None:
    """Move a slice's network to a point, in evaluation mode, and recompute BatchNorm statistics if given batches.

    A BatchNorm that stays in evaluation mode during training is frozen, and keeps its statistics. Generators are
    seeded, so the loss depends only on the point, even for a network that draws random numbers in evaluation mode.
    """
    section.move(*point)
    seed_generators(section.network, 0)
    if calibration is not None:
        set_train_mode(section.network, section.keep_eval)
        frozen = [name for name, norm in tracking_batch_norms(section.network).items() if not norm.training]
        recompute_batch_norm_statistics(section.network, (inputs for inputs, _ in calibration), frozen=frozen)
    section.network.eval()


def batches_on_device(batches: Iterable[Batch], network: nn.Module) -> Iterator[Batch]:
    """Yield batches on a network's device. Inputs are copied: a network may write into them."""
    device = next(network.parameters()).device
    for inputs, targets in batches:
        yield inputs.to(device, copy=True), targets.to(device)


def drop_small_batches(batches: Sequence[Batch]) -> list[Batch]:
    """Return the batches over half the size of the largest, since BatchNorm's statistics weigh all batches equally."""
    most = max(len(inputs) for inputs, _ in batches)
    return [batch for batch in batches if 2 * len(batch[0]) > most]


def check_batches(batches: Iterable[Batch]) -> list[Batch]:
    """Return batches as a list. Raises ValueError if there are none, or one is no pair of tensors."""
    kept = list(batches)
    for batch in kept:
        if not isinstance(batch, tuple | list) or len(batch) != 2 or not all(map(torch.is_tensor, batch)):
            raise ValueError(
                f"a batch must be a pair of tensors, got {type(batch).__name__}; for one, give [(inputs, targets)]"
            )
    if not (kept := [batch for batch in kept if len(batch[1])]):
        raise ValueError("got no samples; give batches, such as [(inputs, targets)]")
    return kept
