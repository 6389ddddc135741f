"""`CustomPruner`, the public base class of a user's pruner. ``pruner_adapter.py`` connects it to a training."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.structure import Cut


class _Units(Protocol):
    def compute_scores(self, criterion: Callable[..., Tensor]) -> dict[str, Tensor]: ...

    def zero_units(self, name: str, units: Tensor | Sequence[int]) -> None: ...


class CustomPruner:
    """Base class of a pruner that decides by itself which units go, and after which epochs.

    If you only rank units, give `budget` a `criterion` instead, which then meets a size. A subclass implements
    :meth:`plan`; the other hooks are optional. Name it as ``pruning: {name: "module:Class"}``, whose other keys go to
    its constructor. Or pass an instance to :func:`structlearn.prepare`, and call `end_epoch` after each epoch.

    Every training rank has an instance, and calls the hooks of steps and epochs under ``torch.no_grad()``. The plan of
    the first one holds for all. With `sync`, a hook that changes weights or gradients must do the same on every rank. A
    run's best model is chosen among the epochs since the last cut, and early stopping waits for the first cut.
    With ``pruning.stopping_rule``, a run instead has the phases of the built-in methods with a penalty.
    To cut every few steps, give the run `steps` and `evaluation.every_steps`, which then is an epoch.

    Example:
        >>> import structlearn, torch
        >>> class Halve(structlearn.CustomPruner):
        ...     def plan(self, epoch):
        ...         norms = self.compute_scores(lambda weights: weights.abs().sum(1))
        ...         return {name: norm >= norm.median() for name, norm in norms.items()}
        >>> model = torch.nn.Sequential(torch.nn.Linear(4, 9), torch.nn.ReLU(), torch.nn.Linear(9, 2))
        >>> run = structlearn.prepare(model, Halve(), example=torch.randn(2, 4))
        >>> optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
        >>> run.model(torch.randn(8, 4)).sum().backward()
        >>> optimizer.step()
        >>> run.end_epoch(0.5).changed, run.model[0].out_features
        (True, 5)
    """

    model: nn.Module
    """The model. Like the next two attributes, it is there from :meth:`setup` on."""
    widths: dict[str, int]
    """The present number of units in each dependency group that may be pruned, by the name of its first layer."""
    total_epochs: int | None
    """The epochs of the run; None in your own loop."""
    _units: _Units

    def setup(self) -> None:
        """Create the state for the uncut model, which is on its device. A resumed run then cuts it, and loads."""

    def before_step(self) -> None:
        """Read or change the gradients. They are exchanged, and not yet penalized or clipped."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Act after the optimizer's step."""

    def after_epoch(self, epoch: int) -> None:
        """Act on this rank's weights at the end of an epoch (from 1), before :meth:`plan` and the evaluation."""

    def plan(self, epoch: int) -> Mapping[str, Tensor | Sequence[int]] | None:
        """Return the units that stay after an epoch (from 1); None to cut nothing.

        The model holds the consensus of the ranks' weights, which you must not change here.

        Returns:
            By group, a boolean mask or the indices of at least one unit. Units are numbered as they are now, and keep
            their order. A group that is not named stays whole.
        """
        raise NotImplementedError

    def after_cut(self, cut: Cut) -> None:
        """Prune your state. ``cut.plan.keep`` has the kept indices of each group that has lost units.

        ``cut.select(name, value)`` prunes a tensor that has the shape of the parameter `name`.
        """

    def metrics(self) -> dict[str, float | Tensor]:
        """Return values for each row of the record's /epochs and /steps. They are averaged over the ranks."""
        return {}

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state: tensors, numbers, text and None, in dicts, lists and tuples."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore it, with tensors on the model's device. With another number of ranks, all get that of the last."""

    def compute_scores(self, criterion: Callable[..., Tensor]) -> dict[str, Tensor]:
        """Return a score for each unit, by group. Call this; do not override it.

        Args:
            criterion: A function like the `criterion` of `budget`, whose scores may also be negative. It can take
                gradients in the hooks of a step, and activations in :meth:`after_epoch` and :meth:`plan`.
        """
        return self._units.compute_scores(criterion)

    def zero_units(self, name: str, units: Tensor | Sequence[int]) -> None:
        """Set the incoming weights of a group's units to zero, given their indices or a mask. They may grow again.

        In front of a BatchNorm, which divides by a unit's deviation, a zeroed unit gets a very large gradient.
        """
        self._units.zero_units(name, units)
