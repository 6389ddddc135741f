"""Steps of `auto` for embedding tables, which touch only the rows that have a gradient.

With sparse gradients, each row is a Schedule-Free training that counts only its own steps. Rejected: the exact steps
of a dense gradient, in which the average of every row moves in every step.
"""

from typing import Any, Final

import torch
from torch import Tensor

from structlearn.interfaces.averaging_optimizer import LEAD
from structlearn.schedule_free.low_precision import RESIDUAL, in_float32
from structlearn.torch_utils.shards import local_shard

ROW_STEPS: Final = "row_steps"
"""Key of such a table's state: the number of steps of each row."""
ROW_SHARE: Final = 0.2
"""1 - beta of these steps. It is constant, because a change would touch all rows."""
MAX_CATCH_UP: Final = 3.0
"""When a step uses a row, it decays for the steps that it has missed, up to so many. Otherwise rare rows vanish."""


def missed_steps(table: Tensor, state: dict[str, Tensor], unit: Tensor) -> Tensor:
    """Return for how many steps each row of a table with a dense gradient decays; 0 for the rows that are not used.

    A row that one step in n uses then has n times its mean squared gradient, so this needs no counter.
    """
    means = local_shard(state["exp_avg_sq"]).sum(-1, keepdim=True)
    norms: Tensor = torch.linalg.vector_norm(local_shard(table.grad), dim=-1, keepdim=True, dtype=means.dtype)
    return ((norms / unit).square() / means - 1).nan_to_num_(0.0).clamp_(0, MAX_CATCH_UP)


def has_sparse_rows(parameter: Tensor) -> bool:
    """Return whether a table's gradient lists some of its rows, as that of an embedding with `sparse=True` does."""
    gradient = parameter.grad
    if gradient is None or not gradient.is_sparse:
        return False
    return gradient.sparse_dim() == gradient.dense_dim() == 1 and gradient.is_floating_point()


def step_rows(
    table: Tensor,
    state: dict[str, Tensor],
    group: dict[str, Any],
    *,
    lr: float,
    shrink: float,
    row_shrink: float,
    unit: Tensor,
) -> None:
    """Take the step z = (1 - shrink) z - lr direction in the rows that have a gradient, which `unit` divides.

    `row_shrink` adds to `shrink` for each step that a row has missed.
    """
    assert table.grad is not None
    if ROW_STEPS not in state:
        state[ROW_STEPS] = torch.zeros(len(table), 1, dtype=torch.float32, device=table.device)
    sparse = table.grad.coalesce()
    indices = sparse.indices()[0]
    whole = {"weights": table} | {key: tensor for key, tensor in state.items() if key != "step"}
    rows = {key: tensor.index_select(0, indices) for key, tensor in whole.items()}

    squares, smoothing = rows["exp_avg_sq"], group["betas"][1]
    steps = rows[ROW_STEPS].add_(1).to(squares.dtype)
    gradient = sparse.values().to(squares.dtype) / unit
    squares.lerp_(gradient.square(), 1 - smoothing)
    direction = gradient.div_((squares / (1 - smoothing**steps)).sqrt_().add_(group["eps"]))
    # With dense gradients, the zeros between its steps give a rare row longer steps. This does the same.
    intervals = (group["steps"] / steps).clamp_(1, 1 / (1 - smoothing))
    direction *= intervals.sqrt()
    shrinks = shrink + row_shrink * (intervals - 1).clamp_(max=MAX_CATCH_UP)
    newest = 6 * steps / ((steps + 1) * (2 * steps + 1))  # step t has the weight t^2 in the average

    residuals = [rows[RESIDUAL]] if RESIDUAL in rows else []
    with in_float32([rows["weights"]], [rows[LEAD]], residuals) as ((weights,), (lead,)):
        average = weights.sub_(lead)
        distance = lead.mul_((1 - shrinks) / ROW_SHARE).sub_(shrinks * average).sub_(direction, alpha=lr)  # z - x
        average.addcmul_(distance, newest)
        average.add_(distance.mul_(ROW_SHARE * (1 - newest)))
    for key, tensor in whole.items():
        tensor.index_copy_(0, indices, rows[key])
