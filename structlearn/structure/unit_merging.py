"""Merge pruned units into the remaining ones: the next layers replace them by their least-squares prediction."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from structlearn.structure.bias_absorption import CONVOLUTIONS, layer_input, removed_inputs
from structlearn.structure.plan import Plan
from structlearn.structure.structure import Structure
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.shards import full_tensor, local_shard, shard_like
from structlearn.torch_utils.train_eval_modes import evaluating
from structlearn.torch_utils.transposed_linear import TransposedLinear, input_axis

MERGING_SAMPLES: Final = 128
"""The training samples on which removed units are merged into the others."""
MAX_INPUTS: Final = 8192
"""A layer with more inputs is left as it is: their covariance would take over 256 MiB."""
MAX_COVARIANCE_ENTRIES: Final = 2**27
"""The most entries that are held at a time. Beyond that, the model runs again for the next layers."""
MIN_COVARIANCE_ENTRIES: Final = 2**23
"""So many may be held however small the model is."""
FROZEN_SHARE: Final = 0.15
"""Between these limits, the entries for each frozen weight. A trained one gives one: the room of its gradient."""
MAX_ROWS: Final = 8192
"""The positions that are used of each call of a layer."""
RIDGE: Final = 0.3
"""The ridge, relative to each input's variance, if there are as many observations as remaining inputs."""
MIN_RIDGE: Final = 1e-3


def merging_shifts(structure: Structure, plan: Plan, run_model: Callable[[], object]) -> dict[str, Tensor]:
    """Return what to add to weights and biases right before a cut, so that their layers' outputs change least.

    For each linear or convolutional layer, a ridge regression predicts the removed inputs from the remaining ones at
    the same position. The weights of the removed inputs are then spread over these, and the intercept goes into the
    bias. Frozen, shared and reparametrized weights are left as they are, and so are grouped convolutions.

    Args:
        structure: The model's structure. The model is not changed.
        plan: The cut.
        run_model: Calls the model on typical inputs. Dropout is off meanwhile, and BatchNorm keeps its mode, since
            its running statistics may be from before the last cut.

    Returns:
        The shifts, by parameter name.
    """
    model = structure.model
    uses = Counter(each for _, each in model.named_parameters(remove_duplicate=False))
    own = {each for each, count in uses.items() if count == 1 and each.requires_grad and each.is_floating_point()}
    leaving = removed_inputs(structure, plan)
    waiting = [name for name in leaving if _can_merge(model.get_submodule(name), own)]
    found: dict[str, Tensor] = {}
    room = sum(weight.numel() * (1 if weight.requires_grad else FROZEN_SHARE) for weight in uses)
    room = min(max(room, MIN_COVARIANCE_ENTRIES), MAX_COVARIANCE_ENTRIES)
    while waiting:
        sizes = list(accumulate(len(leaving[name]) ** 2 for name in waiting))
        count = max(1, bisect_right(sizes, room))
        group = {name: _Regression(model.get_submodule(name), leaving[name], own) for name in waiting[:count]}
        observe_calls(model, [(each.layer, each.observe) for each in group.values()], run_model)
        found |= {f"{name}.{key}": shift for name, each in group.items() for key, shift in each.shifts().items()}
        del waiting[:count], group
    return found


def observe_calls(
    model: nn.Module, hooks: Iterable[tuple[nn.Module, Callable[..., None]]], run_model: Callable[[], object]
) -> None:
    """Run a model with these forward hooks on its modules, without dropout and without changing its state."""
    training = [each for each in tracking_batch_norms(model).values() if each.training]
    with trial_pass(model), evaluating(model), ExitStack() as stack, torch.no_grad():
        for module, hook in hooks:
            stack.enter_context(module.register_forward_hook(hook, with_kwargs=True))
        for norm in training:
            norm.training = True
            if isinstance(norm, nn.SyncBatchNorm):  # no other rank takes part; `trial_pass` undoes this
                norm.forward = partial(_BatchNorm.forward, norm)  # type: ignore[method-assign]
        run_model()


def _can_merge(layer: Any, own: set[nn.Parameter]) -> bool:
    """Return whether a layer's output is its weight times its input, and that weight is trained and not shared."""
    is_plain = isinstance(layer, TransposedLinear) or any(
        type(layer).forward is each.forward for each in (nn.Linear, *CONVOLUTIONS)
    )
    return (
        is_plain
        and getattr(layer, "groups", 1) == 1
        and layer.weight in own
        and layer.weight.shape[input_axis(layer)] <= MAX_INPUTS
    )


class _Regression:
    """The moments of one layer's inputs, and the shifts that follow from them."""

    def __init__(self, layer: Any, removed: Tensor, own: set[nn.Parameter]) -> None:
        self.layer, self._removed = layer, removed
        self._has_intercept = layer.bias in own
        self._rows = 0
        self._origin = upcast(local_shard(layer.weight)).new_zeros(len(removed))
        """Subtracted from the inputs, so that a large mean does not swamp their variance."""
        self._sums, self._products = torch.zeros_like(self._origin), torch.diag(self._origin)

    def observe(self, layer: Any, args: tuple[Any, ...], kwargs: dict[str, Any], _output: Any) -> None:
        axis = -1 - len(layer.kernel_size) if isinstance(layer, CONVOLUTIONS) else -1
        if (given := layer_input(args, kwargs)).is_nested or not given.numel():
            return
        rows = given.movedim(axis, -1).reshape(-1, len(self._removed))
        if len(rows) > MAX_ROWS:
            rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0), device="cpu")[:MAX_ROWS]]
        rows = rows.to(self._origin)
        if self._has_intercept and not self._rows:
            self._origin = rows.mean(0)
        rows = rows - self._origin
        self._rows += len(rows)
        self._sums += rows.sum(0)
        self._products.addmm_(rows.T, rows)  # autocast leaves in-place operators alone

    def shifts(self) -> dict[str, Tensor]:
        with torch.no_grad(), torch.autocast(self._origin.device.type, enabled=False):
            weight = full_tensor(self.layer.weight)
            shifts = self._solve(weight) if self._rows else {}
        finite = {key: shift for key, shift in shifts.items() if shift.isfinite().all()}
        return {key: shard_like(shift, getattr(self.layer, key)) for key, shift in finite.items()}

    def _solve(self, weight: Tensor) -> dict[str, Tensor]:
        gone, kept, axis = self._removed, ~self._removed, input_axis(self.layer)
        mean = self._sums / self._rows * self._has_intercept
        covariance = (self._products / self._rows).sub_(torch.outer(mean, mean))[kept]
        gram, with_gone = covariance[:, kept], covariance[:, gone]
        del covariance
        variances = gram.diagonal()
        ridge = (MIN_RIDGE + RIDGE * len(gram) / self._rows) * variances + MIN_RIDGE / 10 * variances.mean()
        gram.diagonal().add_(ridge)
        factor, failed = torch.linalg.cholesky_ex(gram)
        if failed:
            return {}
        slopes = torch.cholesky_solve(with_gone, factor)  # [kept, gone]
        weight = upcast(weight).movedim(axis, -1)
        shift, leaving = torch.zeros_like(weight), weight[..., gone]
        shift[..., kept] = leaving @ slopes.T
        found = {"weight": shift.movedim(-1, axis).to(self.layer.weight.dtype)}
        if self._has_intercept:
            mean += self._origin
            response = leaving @ (mean[gone] - mean[kept] @ slopes)
            found["bias"] = response.reshape(len(response), -1).sum(1).to(self.layer.bias.dtype)
        return found
