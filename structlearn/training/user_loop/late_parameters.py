"""Parameters that join the training after its optimizer was created, because they are unfrozen or added."""

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.inspection.weight_decay import Decay, no_decay_parameters
from structlearn.interfaces.process_group import Collectives, is_distributed
from structlearn.torch_utils.optimizer_traits import optimizer_traits
from structlearn.training.bypass_guard import other_optimizers

GroupNames = list[list[str | None]]
"""The name in the model of each parameter of each group; None for a parameter outside the model."""


def held_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class LateParameters:
    """Keeps an optimizer in step with what the user trains, as if it had been given all of ``model.parameters()``.

    Frozen parameters are not in it from the start, because the user may add them with `add_param_group`, or give them
    to another optimizer. They join an existing group, because a scheduler cannot take a new one.

    Args:
        model: The model.
        optimizer: Its optimizer.

    Attributes:
        decay: Parameters that weight decay applies to. None: the user has chosen the optimizer's parameters, so
            unfrozen ones do not join it.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._model, self._optimizer = model, optimizer
        self.decay: Decay | None = None
        self._initial = set(held_parameters(optimizer))
        self._other_optimizers = 0
        self._take_stock()

    def _take_stock(self) -> None:
        held = held_parameters(self._optimizer)
        self._known, self._count = set(held), len(held)
        self._late = [parameter for parameter in held if parameter not in self._initial]
        others = other_optimizers(self._optimizer)
        taken = self._known.union(*map(held_parameters, others))
        self._outside = {
            name: parameter for name, parameter in self._model.named_parameters() if parameter not in taken
        }
        self._other_optimizers = len(others)

    def unfrozen(self) -> list[str]:
        """Return the names of the parameters that require a gradient now, and that no optimizer trains."""
        if self.decay is None:
            return []
        return [name for name, parameter in self._outside.items() if parameter.requires_grad and parameter.numel()]

    def added_by_user(self) -> list[Tensor]:
        """Return the parameters that the user has added to the optimizer since the last :meth:`update`."""
        return [parameter for parameter in held_parameters(self._optimizer) if parameter not in self._known]

    def have_changed(self) -> bool:
        """Return whether :meth:`update` has work to do. This is cheap enough for every step."""
        if sum(len(group["params"]) for group in self._optimizer.param_groups) != self._count:
            return True
        has_new_optimizer = bool(self._late) and len(other_optimizers(self._optimizer)) > self._other_optimizers
        return has_new_optimizer or bool(self.unfrozen())

    def update(self, unfrozen: Sequence[str]) -> list[Tensor]:
        """Add these parameters unless an optimizer has them. Return all new ones, also those that the user added."""
        known = self._known
        self._take_stock()
        elsewhere = set().union(*map(held_parameters, other_optimizers(self._optimizer))) - self._initial
        groups = [
            [parameter for parameter in group["params"] if parameter not in elsewhere]
            for group in self._optimizer.param_groups
        ]
        exempt = set(no_decay_parameters(self._model, self.decay or "all"))
        for name in unfrozen:
            if name in self._outside:
                groups[self._group_index(is_exempt=self._outside[name] in exempt)].append(self._outside[name])
        self._set_groups(groups)
        return [parameter for parameter in held_parameters(self._optimizer) if parameter not in known]

    def _group_index(self, *, is_exempt: bool) -> int:
        """Return the index of the first group with weight decay or, for exempt parameters, without."""
        groups = enumerate(self._optimizer.param_groups)
        return next((index for index, group in groups if bool(group.get("weight_decay")) != is_exempt), 0)

    def _set_groups(self, groups: list[list[Tensor]]) -> None:
        optimizer_traits(self._optimizer).set_group_parameters(groups)
        for parameter in set(self._optimizer.state) - set(held_parameters(self._optimizer)):
            if isinstance(parameter, torch.Tensor):
                del self._optimizer.state[parameter]
        self._take_stock()

    def average_gradients(self) -> None:
        """All-reduce the gradients of late parameters: DistributedDataParallel skips those that it found frozen."""
        if not is_distributed():
            return
        for parameter in self._late:
            if parameter.requires_grad:
                _average_gradient(parameter)

    def names(self) -> GroupNames:
        """Return the present arrangement, by which a saved state of the optimizer finds its parameters."""
        names = {parameter: name for name, parameter in self._model.named_parameters()}
        return [[names.get(parameter) for parameter in group["params"]] for group in self._optimizer.param_groups]

    def arrange(self, saved: GroupNames) -> None:
        """Give the optimizer the groups that :meth:`names` has returned. If they do not fit, loading will say so."""
        self._take_stock()  # groups that the script has added again are not new to the saved training
        present, parameters = self.names(), dict(self._model.named_parameters())
        saved_names = [name for group in saved for name in group]
        foreign = [
            parameter for parameter in held_parameters(self._optimizer) if parameter not in {*parameters.values()}
        ]
        fits = saved_names.count(None) == len(foreign) and parameters.keys() >= {*saved_names} - {None}
        if saved == present or len(saved) < len(present) or not fits:
            return
        groups = [[foreign.pop(0) if name is None else parameters[name] for name in group] for group in saved]
        for _ in range(len(saved) - len(present)):
            self._optimizer.param_groups.append({**self._optimizer.defaults, "params": []})
        self._set_groups(groups)


def _average_gradient(parameter: Tensor) -> None:
    """Give a parameter the mean gradient of the ranks, unless none has used it. A rank that has does not wait."""
    is_used = parameter.grad is not None
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
    message = torch.cat([gradient.flatten(), gradient.new_full((1,), float(is_used))])
    total = Collectives(parameter.device).all_reduce(message)
    if is_used or total[-1] != 0:
        parameter.grad = total[:-1].view(gradient.shape) / torch.distributed.get_world_size()
