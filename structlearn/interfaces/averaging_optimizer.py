"""The base of optimizers that keep an average of the weights in their state, and the step hook that provides it."""

from collections.abc import Collection
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.interfaces.weight_average import WeightAverage
from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms
from structlearn.torch_utils.optimizer_traits import OptimizerTraits
from structlearn.torch_utils.shards import local_shard, part_for, shard_like
from structlearn.torch_utils.spectral_norm import spectral_norms
from structlearn.torch_utils.weight_writes import WeightWrites

LEAD: Final = "lead"
"""Key of a parameter's state: the parameter minus its average."""
BATCH_NORM_SAMPLES: Final = 1024
"""Training samples on which BatchNorm statistics are recomputed for the average."""


class AveragingOptimizer(Optimizer, OptimizerTraits):
    """An optimizer whose result is an average of the weights. A subclass implements `step`, which updates the leads.

    A lead behaves like momentum: whatever moves the parameters (mixing with another rank, a bias that absorbs a pruned
    unit) moves the average alike, zero state is a new start, and evaluation does not round the parameters. All state
    in a parameter's shape follows cuts, and is averaged for another number of ranks.
    """

    exchanged_state = (LEAD,)

    def new_state(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return the initial state of a parameter, as zeros."""
        return {LEAD: torch.zeros_like(parameter)}

    def state_of(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return a parameter's state, which is allocated at the first call."""
        state: dict[str, Tensor] = self.state[parameter]
        if not state:
            state = self.state[parameter] = self.new_state(parameter)
        return state

    def init_state(self) -> None:
        """Allocate the state of all parameters now, instead of at their first gradients."""
        for group in self.param_groups:
            for parameter in group["params"]:
                self.state_of(parameter)

    def lead(self, parameter: Tensor) -> Tensor | None:
        """Return a parameter minus its average; None if it has taken no step."""
        return self.state[parameter].get(LEAD) if parameter in self.state else None

    def restart(self) -> None:
        """Forget the average and all other state. State tensors stay the same objects."""
        for state in self.state.values():
            for value in state.values():
                value.zero_()


class OptimizerAverage(WeightAverage):
    """The averaged weights of a model that an :class:`AveragingOptimizer` trains.

    The model's BatchNorm statistics belong to the training weights. Whoever calls :meth:`finalize` recomputes them.

    Attributes:
        writes: Finds the weights that the user has written. Whoever runs the loop tells it when to watch.
    """

    in_optimizer = True
    optimizer: AveragingOptimizer
    can_move = True

    def __init__(self, model: nn.Module) -> None:
        self.model, self.steps = model, 0
        self.frozen: list[str] = []
        self.values: dict[str, Tensor] = {}
        self._norms = tracking_batch_norms(model)
        self.writes = WeightWrites(model, self._stored_lead, lambda: self.steps)

    def bind(self, optimizer: Optimizer) -> None:
        """Remember the optimizer, which holds the difference between the weights and their average."""
        assert isinstance(optimizer, AveragingOptimizer)
        self.optimizer = optimizer
        optimizer.register_state_dict_post_hook(self._save_shown_leads, prepend=True)
        optimizer.register_load_state_dict_post_hook(lambda _: self.writes.forget(), prepend=True)

    def _save_shown_leads(self, optimizer: Optimizer, saved: dict[str, Any]) -> None:
        with self.writes.paused():
            if not self.writes.found:
                return
            for group, saved_group in zip(optimizer.param_groups, saved["param_groups"], strict=True):
                for parameter, index in zip(group["params"], saved_group["params"], strict=True):
                    if (lead := self.lead(parameter)) is not None:
                        saved["state"][index] = {**saved["state"][index], LEAD: lead}

    def after_step(self, optimizer: Optimizer) -> None:
        """Count the step."""
        self.steps += 1
        self._note_frozen_norms(self._norms)

    def lead(self, parameter: Tensor) -> Tensor | None:
        """Return a parameter minus its average; None if it has taken no step."""
        return self.writes.shown_lead(parameter)

    def _stored_lead(self, parameter: Tensor) -> Tensor | None:
        return self.optimizer.lead(parameter)

    def apply_writes(self) -> None:
        """Take the lead from the weights that the user has written."""
        self.writes.apply()

    @torch.no_grad()
    def finalize(self, model: nn.Module) -> None:
        """Turn the weights of the model, or of a copy of it, into their average."""
        with self.writes.paused():
            parameters, leads = dict(model.named_parameters()), self.leads()
        for name, lead in leads.items():
            # Through `.data` the version counter does not change, so a graph that has saved the weight stays valid.
            weight = parameters[name]
            local_shard(weight).data.sub_(part_for(weight, lead).to(weight.device))
        for norm in spectral_norms(model) if leads else ():
            norm.refit()

    def reset_to_model(self) -> None:
        """Let the model's current weights be the average, and keep counting the steps."""
        self.optimizer.restart()

    def after_load(self, names: Collection[str], *, is_whole: bool) -> None:
        """Begin a new average at the loaded weights, since the old one does not belong to them."""
        if is_whole:
            self.optimizer.restart()
        for name, lead in self.leads().items():
            if name in names:
                lead.zero_()

    def after_restart(self) -> None:
        """Begin a new average at the model's current weights."""
        self.optimizer.restart()
        self.steps = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the state that the optimizer does not have."""
        state = {"values": dict(self.values), "steps": self.steps, "frozen": list(self.frozen)}
        return state | {"written": written} if (written := self.writes.tracked) else state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        for name in self.values.keys() & state["values"].keys():
            own = self.values[name]
            saved = shard_like(state["values"][name], own)
            self.values[name] = own.copy_(saved) if own.shape == saved.shape else saved.to(own, copy=True)
        self.steps, self.frozen = int(state["steps"]), list(state["frozen"])
        self.writes.tracked = list(state.get("written", ()))
