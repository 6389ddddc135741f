"""`sparsify`: pruning at initialization in one call, for a training loop that uses no other method."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from torch.nn.functional import cross_entropy

from structlearn.interfaces.process_group import Collectives
from structlearn.sparse.prune_at_init import Given, Scored
from structlearn.sparse.sparsifier import reset_optimizer_state
from structlearn.sparse.weight_scores import checked_samples
from structlearn.structure import Structure

if TYPE_CHECKING:
    from collections.abc import Mapping

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.sparse.prune_at_init import Score
    from structlearn.sparse.sparsifier import Sparsifier
    from structlearn.sparse.weight_scores import Batches, Criterion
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

    Gradients of pruned weights are set to zero before each update, and before the method `clip`. Under
    torch.distributed, rank 0's weights are scored on the batches of all ranks. To resume, save ``masks.whole`` of the
    result, pass it as `by` with a new model, and then load the states of the model and the optimizer.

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
    structure, processes = Structure(model, example, ["channels"]), Collectives(next(model.parameters()).device)
    sparsifier = Scored(structure, by, **options) if isinstance(by, str) else Given(structure, lambda: by, **options)
    decision = sparsifier.apply(sparsifier.choose(batches, criterion, processes), example, processes)
    decision.shift(structure)
    sparsifier.follow(structure.apply(decision.plan, optimizer))
    reset_optimizer_state(optimizer)
    optimizer.register_step_pre_hook(lambda *_: sparsifier.regularise())
    optimizer.register_step_post_hook(lambda *_: sparsifier.after_step(optimizer))
    return sparsifier
