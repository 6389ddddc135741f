"""`sparsify`: pruning at initialization in one call, for a training loop that uses no other method."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from torch.nn.functional import cross_entropy

from structlearn.processes import Processes
from structlearn.sparse.once import Given, Scored
from structlearn.sparse.optimizers import forget
from structlearn.sparse.scores import checked_samples
from structlearn.structure import Structure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.sparse.once import Score
    from structlearn.sparse.scores import Batches, Criterion
    from structlearn.sparse.sparsifier import Sparsifier
    from structlearn.structure import Example


def sparsify(
    model: nn.Module,
    optimizer: Optimizer,
    by: Score | Mapping[str, Tensor] = "snip",
    *,
    batches: Batches = (),
    example: Example | None = None,
    criterion: Criterion = cross_entropy,
    **options: Any,
) -> Sparsifier:
    """Prune a model in place, remove its dead units, and keep the pruned weights at zero in all later optimizer steps.

    With torch.distributed, all ranks must call this before they wrap the model.

    Args:
        model: The model, on its device.
        optimizer: Its optimizer, whose running averages are reset.
        by: A score, "snip", "obd", "magnitude" or "random"; or a mask for each layer, by layer name.
        batches: Pairs of inputs and targets, for snip and obd. Ten samples per class are enough.
        example: A batch for the model; by default the first of `batches`.
        criterion: The mean loss of outputs and targets, for snip and obd.
        **options: `share`, `scope`, `rounds`, `rescale`, `remove_units`, `layers`, `control`, `seed`; see
            :class:`Scored`.

    Returns:
        The sparsifier, with the masks (`masks`) and a summary of what each layer kept (`levels[0]`).

    Raises:
        ValueError: an option is out of range, samples are missing, or the model has nothing to prune.
    """
    batches, example = checked_samples(batches, example)
    if example is None:
        raise ValueError("sparsify follows an example through the network; give batches, or example=inputs[:2]")
    structure, processes = Structure(model, example), Processes(next(model.parameters()).device)
    made = Scored(structure, by, **options) if isinstance(by, str) else Given(structure, lambda: by, **options)
    decision = made.apply(made.choose(batches, criterion, processes), example, processes)
    decision.shift(structure)
    made.follow(structure.apply(decision.plan, optimizer))
    forget(optimizer)
    optimizer.register_step_pre_hook(lambda *_: made.regularise())
    optimizer.register_step_post_hook(lambda *_: made.after_step(optimizer))
    return made
