"""Base class of the optimizers with one learning rate per unit, including the handling of diverged units."""

import logging
import warnings
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.optim import Optimizer

from structlearn.alrao.array_backend import is_on_host, to_backend_array
from structlearn.alrao.fan_in import find_fan_ins
from structlearn.alrao.heads import Heads
from structlearn.alrao.learning_rates import draw_rates, rate_grid
from structlearn.alrao.model_wrapper import Alrao
from structlearn.alrao.step_clipping import StepClipper
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_positive
from structlearn.inspection.unit_table import UnitTable, build_unit_table, max_abs_per_unit
from structlearn.inspection.weight_decay import Decay, no_decay_parameters
from structlearn.migrations.method_states import ALRAO_MARK, upgrade_alrao_state
from structlearn.structure import Cut
from structlearn.torch_utils.optimizer_traits import OptimizerTraits
from structlearn.torch_utils.sparse_gradients import densify_gradients

LOST_GROWTH_FRACTION: Final = 0.5
"""After a loss out of bounds, a unit is disabled if its weights have grown by at least this fraction of the fastest
unit's growth, and are more than 1 / this times their initial size. (Measured on models without normalization:
experiments/reproductions/wolinski/alrao_robustness.)
"""


class PerUnit(Optimizer, OptimizerTraits):
    """An optimizer with one learning rate per unit, drawn once at the start (Wolinski 2020, section 2.4.3).

    A parameter group's ``rates`` holds the rates of all units as one vector, in the order of
    :mod:`structlearn.inspection.unit_table`; ``lr`` is a factor on all of them, initially 1, so that any learning
    rate scheduler scales them all. A head of :class:`Alrao` is one unit; the heads' rates form a grid.

    In an :class:`Alrao` model, a diverging unit does not ruin the others. It shows in the next loss. If that is out of
    bounds (:attr:`Alrao.evidence`), the step's gradients are zeroed, and the units whose largest weights have grown
    most since the start are *lost*: their parameters and their rates become 0. BatchNorm statistics are reset to their
    values before the divergence. (Monitoring the weights directly would take another pass over them, 0.6 of a whole
    step without momentum.) On a CPU all this happens at once. On a device, reading the loss would synchronize: the
    gradients are zeroed there, and the units are disabled a few steps later, when the flag has reached the host.
    ``Alrao(model, rescue=False)`` turns this off.

    To add an update rule, subclass this in a file beside ``sgd.py``.

    Args:
        network: Any model; if it is an :class:`Alrao`, a step also updates its switch.
        defaults: Options of the update rule.
        lr_min: Lower end of the interval that rates are drawn from, log-uniformly.
        lr_max: Its upper end.
        frozen: Probability that a unit has the rate 0.
        seed: Seed for drawing the rates.
        decay: Parameters with weight decay (:func:`structlearn.inspection.weight_decay.no_decay_parameters`).
        clip_units: Longest step of a unit, relative to its weights (:mod:`structlearn.alrao.step_clipping`);
            None: no limit.

    Raises:
        ValueError: an argument is out of its range, or the model has nothing to train.
    """

    is_elementwise = True
    has_unit_rates = True
    averages: tuple[str, ...] = ()
    """The names of the running averages in the state."""

    def __init__(
        self,
        network: nn.Module,
        defaults: dict[str, Any],
        *,
        lr_min: float = defaults.ALRAO_LR_MIN,
        lr_max: float = defaults.ALRAO_LR_MAX,
        frozen: float = 0.0,
        seed: int = 0,
        decay: Decay = "all",
        clip_units: float | None = None,
    ) -> None:
        check_positive("clip_units", 1.0 if clip_units is None else clip_units)
        table = build_unit_table(network)
        named = {name: each for name, each in network.named_parameters() if each.requires_grad and each.numel()}
        if not named:
            raise ValueError("the model has no parameter that can be trained; give one that has")
        device = next(iter(named.values())).device
        rates = draw_rates(len(table), lr_min, lr_max, frozen=frozen, seed=seed)
        for name, module in network.named_modules():
            if isinstance(module, Heads):
                rates[torch.tensor(table.layers[name], device="cpu")] = rate_grid(module.count, lr_min, lr_max)
        self._model, self._decay = network, decay
        self._no_decay = set(no_decay_parameters(network, decay))
        self._alrao = network if isinstance(network, Alrao) else None
        self._names = list(named)
        self._set_unit_table(table, device)
        self._delayed_flags = None if is_on_host(rates.to(device)) else DelayedFlags()
        lost = torch.zeros(len(rates), dtype=torch.bool, device=device)
        group = {"params": list(named.values()), "rates": rates.to(device), "lost": lost}
        super().__init__([group], {"lr": 1.0, "clip_units": clip_units, **defaults})
        self.register_load_state_dict_pre_hook(self._check_unit_count)  # an earlier hook may prune the model
        self._initial_rates = rates.clone()
        """The rates on the host, as they were before any unit was lost."""
        self._find_statistics()
        self.restart()

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Make one step for all units, then update the switch with the heads' likelihoods from before the step."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        (group,) = self.param_groups
        positions = [position for position, parameter in enumerate(group["params"]) if parameter.grad is not None]
        parameters = [group["params"][position] for position in positions]
        densify_gradients(parameters)
        gradients = [parameter.grad for parameter in parameters]
        if self._alrao is not None:
            self._handle_divergence(self._alrao, gradients)
        if parameters:
            directions, factor = self._update_directions(group, parameters, gradients)
            factor *= float(group["lr"])
            self._apply_update(
                parameters, directions, self._clipped_rates(parameters, directions, positions, factor), -factor
            )
        if self._alrao is not None:
            self._alrao.update()
        return loss

    def _add_weight_decay(self, decay: float, parameters: list[Tensor], gradients: list[Tensor]) -> list[Tensor]:
        """Return gradients with weight decay, for the parameters that it acts on."""
        if not decay:
            return gradients
        positions = [position for position, each in enumerate(parameters) if each not in self._no_decay]
        chosen = ([each[position] for position in positions] for each in (gradients, parameters))
        decayed = gradients.copy()
        for position, value in zip(
            positions, torch.foreach.add(*chosen, alpha=decay) if positions else (), strict=True
        ):
            decayed[position] = value
        return decayed

    def _apply_update(
        self, parameters: list[Tensor], directions: list[Tensor], rates: list[Tensor], value: float
    ) -> None:
        """Add `value` * direction * rate to each parameter.

        A device does this in one kernel for all parameters whose rates have their shape (biases, scales), but only if
        no others are in the same call. A CPU starts with the last parameter, whose direction is still in the cache, and
        ends with the first, which the next forward pass needs first.
        """
        if self._delayed_flags is None:
            torch.foreach.addcmul_(parameters[::-1], directions[::-1], rates[::-1], value=value)
            return
        wholes = [parameter.shape == rate.shape for parameter, rate in zip(parameters, rates, strict=True)]
        for whole in (True, False):
            chosen = [position for position, each in enumerate(wholes) if each is whole]
            if chosen:
                moved, along, far = (
                    [each[position] for position in chosen] for each in (parameters, directions, rates)
                )
                torch.foreach.addcmul_(moved, along, far, value=value)

    def _clipped_rates(
        self, parameters: list[Tensor], directions: list[Tensor], positions: list[int], factor: float
    ) -> list[Tensor]:
        """Return the rates of parameters for one step, none above the limit of its layer."""
        rates = [self._rates[position] for position in positions]
        if self._clip is None:
            return rates
        limits = self._clip.limits(parameters, directions, positions, factor)
        return list(torch.foreach.minimum(rates, list(limits.to(rates[0].dtype).unbind())))

    @abstractmethod
    def _update_directions(
        self, group: dict[str, Any], parameters: list[Tensor], gradients: list[Tensor]
    ) -> tuple[list[Tensor], float]:
        """Return directions and a factor on all of them: a parameter p becomes p - factor lr rate direction."""

    @property
    def rates(self) -> dict[str, Tensor]:
        """The rates of each layer's units, by the layer's name. With `clip_units`, they are upper limits."""
        (group,) = self.param_groups
        return {name: group["rates"][numbers.start : numbers.stop] for name, numbers in self.layers.items()}

    @property
    def lost(self) -> Tensor:
        """Number of lost units, heads included: a scalar on the parameters' device."""
        (group,) = self.param_groups
        count: Tensor = group["lost"].sum()
        return count

    def state_dict(self) -> dict[str, Any]:
        """Return torch's state dict. On a device, its group also holds the flags of a divergence not yet handled."""
        state_dict = super().state_dict()
        state_dict["param_groups"][0][ALRAO_MARK] = True
        pending = [] if self._delayed_flags is None else self._delayed_flags.pending()
        if any(map(any, pending)):
            state_dict["param_groups"][0]["pending_flags"] = pending
        return state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of `state_dict`, rates and lost units included."""
        device = self.param_groups[0]["rates"].device
        state_dict, warning = upgrade_alrao_state(state_dict, self.param_groups[0]["clip_units"])
        super().load_state_dict(state_dict)
        if warning:
            logging.getLogger("structlearn").warning(warning)
        for group in self.param_groups:
            for key in ("rates", "lost", "start"):
                group[key] = torch.as_tensor(group[key], device=device).clone()
            pending = group.pop("pending_flags", [])  # a CPU needs none: it sees the divergence in its next loss
            if self._delayed_flags is not None:
                self._delayed_flags = DelayedFlags(pending)
        self._broadcast_rates()
        self._save_statistics()

    def _check_unit_count(self, _optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        saved, count = len(state_dict["param_groups"][0]["rates"]), len(self._table)
        if saved != count:
            raise ValueError(f"the state is of a model of {saved} units, but this one has {count}")

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more of the model's parameters, with the rates of their units. They join the only group."""
        if not self.param_groups:
            super().add_param_group(param_group)
            return
        (group,) = self.param_groups
        given = param_group["params"]
        added = [given] if isinstance(given, Tensor) else list(given)
        if options := sorted(param_group.keys() - {"params"}):
            warnings.warn(
                f"Alrao has a rate for each unit and one parameter group, so it ignores {', '.join(options)} of the "
                f"added group",
                stacklevel=2,
            )
        self.set_parameters(list(dict.fromkeys([*group["params"], *added])))

    def set_parameters(self, parameters: list[Tensor]) -> None:
        """Train these parameters of the model from now on, in this order.

        Raises:
            ValueError: one of them is not in the model.
        """
        (group,) = self.param_groups
        names: dict[Tensor, str] = {parameter: name for name, parameter in self._model.named_parameters()}
        if not names.keys() >= set(parameters):
            raise ValueError(
                "Alrao trains the units of its model, and got a parameter that is not in it; make it a part of the "
                "model from the start, or give it an optimizer of its own"
            )
        sizes_before = self._unit_sizes()
        group["params"], self._names = parameters, [names[parameter] for parameter in parameters]
        self._no_decay = set(no_decay_parameters(self._model, self._decay))
        self._set_unit_table(self._table, group["rates"].device)
        self._broadcast_rates()
        sizes = self._unit_sizes()
        group["start"] = torch.where(sizes > sizes_before, sizes.maximum(group["start"]), group["start"])

    def set_group_parameters(self, groups: list[list[Tensor]]) -> None:
        """Train the parameters of the only group from now on."""
        self.set_parameters(groups[0])

    def rank_state(self) -> dict[str, Tensor]:
        """Return the rates, which each rank may have drawn for itself."""
        return {"rates": self.param_groups[0]["rates"].clone()}

    def load_rank_state(self, state: dict[str, Tensor]) -> None:
        """Restore the rates."""
        self.redraw(state["rates"])

    def redraw(self, rates: Tensor) -> None:
        """Set the rates of all units, [units]; no unit counts as lost any more."""
        (group,) = self.param_groups
        group["rates"].copy_(rates)
        group["lost"].zero_()
        self._broadcast_rates()

    def restart(self) -> None:
        """Treat the current weights as the initial ones. Lost units get their rates back."""
        (group,) = self.param_groups
        self.redraw(torch.where(group["lost"], self._initial_rates.to(group["rates"]), group["rates"]))
        self._save_statistics()
        group["start"] = self._unit_sizes().clamp_(min=1e-3)
        if self._delayed_flags is not None:
            self._delayed_flags = DelayedFlags()  # those on their way are about the earlier weights

    def inspect_weights(self) -> None:
        """Call :meth:`restart`."""
        self.restart()

    def restructure(self, cut: Cut) -> None:
        """Adapt to a model whose units were pruned or reordered: each remaining unit keeps its rate.

        Args:
            cut: The changes made by :meth:`structlearn.structure.Structure.apply`, which calls this method.
        """
        (group,) = self.param_groups
        table = build_unit_table(self._model)
        before = torch.zeros(len(table), dtype=torch.int64, device="cpu")
        for name, index, parameter in zip(self._names, self._index, group["params"], strict=True):
            now = table.index[name]
            before[now] = cut.select(cut.name_of[parameter], index.cpu()).expand(now.shape)
        for key in ("rates", "lost", "start"):
            group[key] = group[key][before.to(group[key].device)]
        self._initial_rates = self._initial_rates[before]
        self._set_unit_table(table, group["rates"].device)
        self._broadcast_rates()
        self._find_statistics()

    def _set_unit_table(self, table: UnitTable, device: torch.device) -> None:
        """Store the unit table and the indices derived from it."""
        self._table = table
        self.layers = dict(table.layers)
        """The numbers of each layer's units."""
        self._heads = self.layers[f"model.{self._alrao.head}"] if self._alrao is not None else range(0)
        self._index = [table.index[name].to(device) for name in self._names]

    def _find_statistics(self) -> None:
        self._statistics = [
            buffer
            for module in self._model.modules()
            if isinstance(module, _NormBase) and self._alrao is not None
            for buffer in (module.running_mean, module.running_var)
            if buffer is not None
        ]
        self._saved_statistics = [buffer.clone() for buffer in self._statistics]
        """Running statistics, as they were after the last step whose loss was within bounds."""

    def _broadcast_rates(self) -> None:
        """Store, for each parameter, the rates of its units in a shape that broadcasts to the parameter's."""
        (group,) = self.param_groups
        self._rates = [group["rates"][index] for index in self._index]
        share = group["clip_units"]
        index = [self._table.index[name] for name in self._names]
        self._clip = None if share is None else StepClipper(group["params"], index, share, find_fan_ins(self._model))

    def _running_averages(self, parameters: list[Tensor], name: str) -> list[Tensor]:
        """Return the running average `name` of each parameter; it starts at 0."""
        for parameter in parameters:
            if name not in self.state[parameter]:
                self.state[parameter][name] = torch.zeros_like(parameter, memory_format=torch.preserve_format)
        return [self.state[parameter][name] for parameter in parameters]

    # --- units that are lost ---------------------------------------------------------------------------

    def _handle_divergence(self, network: Alrao, gradients: list[Tensor]) -> None:
        """Before a step, disable diverged units if the loss was out of bounds, and heads that the switch has lost."""
        (group,) = self.param_groups
        heads = self._heads
        head_units, alive = slice(heads.start, heads.stop), network.switch.alive
        if self._delayed_flags is None:
            if to_backend_array(network.evidence)[-1] > 0:
                torch.foreach.zero_(gradients)
                self._disable_units(self._exploded_units())
                self._restore_statistics()
            else:
                self._save_statistics()
            if (
                not all(to_backend_array(alive).tolist())
                and not (to_backend_array(alive) | to_backend_array(group["lost"])[head_units]).all()
            ):
                self._disable_units(self._unit_mask(heads, ~alive))
            return
        diverged = network.evidence[-1] > 0
        keep_or_replace(~diverged, gradients)
        keep_or_replace(~diverged, self._statistics, self._saved_statistics)
        self._save_statistics()
        for happened in self._delayed_flags.seen(torch.stack([diverged, ~(alive | group["lost"][head_units]).all()])):
            self._disable_units(self._exploded_units() if happened[0] else self._unit_mask(heads, ~alive))

    def _save_statistics(self) -> None:
        if self._statistics:
            torch.foreach.copy_(self._saved_statistics, self._statistics)

    def _restore_statistics(self) -> None:
        """Undo the last update of the running statistics, which a diverging unit corrupts before the loss shows it."""
        if self._statistics:
            torch.foreach.copy_(self._statistics, self._saved_statistics)

    def _unit_mask(self, numbers: range, which: Tensor) -> Tensor:
        """Return `which`, given for the units `numbers` of one layer, as a mask over all units, [units], bool."""
        (group,) = self.param_groups
        chosen = torch.zeros_like(group["lost"])
        chosen[numbers.start : numbers.stop] = which
        return chosen

    @torch.no_grad()
    def _unit_sizes(self) -> Tensor:
        """Return the largest |weight| of each unit, [units]; inf if one is nan."""
        (group,) = self.param_groups
        sizes = torch.zeros_like(group["rates"])
        for name, parameter, index in zip(self._names, group["params"], self._index, strict=True):
            tops = (
                max_abs_per_unit(self._table, name, parameter)
                .nan_to_num(nan=torch.inf, posinf=torch.inf)
                .to(sizes.dtype)
            )
            sizes.scatter_reduce_(0, index.flatten(), tops.flatten(), "amax")
        return sizes

    def _exploded_units(self) -> Tensor:
        """Return a mask [units] of the units that have grown most; it includes heads only if no other unit has grown.

        Heads come last because the switch already weights them by their likelihoods.
        """
        (group,) = self.param_groups
        heads = self._heads
        grown = (self._unit_sizes() / group["start"]).masked_fill_(group["rates"] == 0, 0.0)
        others = grown.clone()
        others[heads.start : heads.stop] = 0.0
        grown = torch.where(others.max() > 1 / LOST_GROWTH_FRACTION, others, grown)
        fastest: Tensor = grown >= LOST_GROWTH_FRACTION * grown.max()
        return fastest.logical_and_(grown > 1 / LOST_GROWTH_FRACTION)

    def _disable_units(self, units: Tensor) -> None:
        """Zero the parameters, state and rates of the units in the boolean mask `units`, [units]."""
        (group,) = self.param_groups
        group["lost"].logical_or_(units)
        group["rates"].masked_fill_(units, 0.0)
        for position, (parameter, index) in enumerate(zip(group["params"], self._index, strict=True)):
            gone = units[index]
            kept = [self.state[parameter][name] for name in self.averages if name in self.state[parameter]]
            for values in (parameter, *kept):
                values.masked_fill_(gone, 0.0)
            self._rates[position].masked_fill_(gone, 0.0)
        if self._alrao is not None:
            self._alrao.switch.lose(units[self._heads.start : self._heads.stop])


def keep_or_replace(condition: Tensor, tensors: list[Tensor], others: list[Tensor] | None = None) -> None:
    """Replace `tensors` in place by `others` (default: 0) unless an on-device condition holds, in a few kernels.

    Their bits are multiplied by 1 or 0 as integers, because a non-finite float times 0 is not 0.
    """
    for size, whole in ((2, torch.int16), (4, torch.int32), (8, torch.int64)):
        positions = [position for position, each in enumerate(tensors) if each.element_size() == size]
        if not positions:
            continue
        bits = [tensors[position].view(whole) for position in positions]
        torch.foreach.mul_(bits, condition.to(whole))
        if others is not None:
            instead = torch.foreach.mul(
                [others[position].view(whole) for position in positions], (~condition).to(whole)
            )
            torch.foreach.add_(bits, instead)


class DelayedFlags:
    """Flags copied asynchronously from a CUDA device and read LAG steps later. On other devices they are never read.

    The delay is fixed, so that all replicas of a model disable the same units at the same step.

    Args:
        pending: A result of :meth:`pending`, to resume from.
    """

    LAG: Final = 4

    def __init__(self, pending: Sequence[Sequence[bool]] = ()) -> None:
        self._pending: list[tuple[Any, Tensor]] = [(None, torch.tensor(flags, device="cpu")) for flags in pending]

    def pending(self) -> list[list[bool]]:
        """Return the flags that are not yet read, oldest first. This waits for the device."""
        for event, _ in self._pending:
            if event is not None:
                event.synchronize()
        return [flags.tolist() for _, flags in self._pending]

    def seen(self, flags: Tensor) -> list[list[bool]]:
        """Start copying these flags to the host, and return those of LAG steps ago if one of them is true."""
        if flags.device.type != "cuda":
            return []
        there = torch.empty(flags.shape, dtype=flags.dtype, pin_memory=True, device="cpu")
        there.copy_(flags, non_blocking=True)
        self._pending.append((torch.cuda.current_stream(flags.device).record_event(), there))
        if len(self._pending) <= self.LAG:
            return []
        event, come = self._pending.pop(0)
        if event is not None:
            event.synchronize()  # the copy ended steps ago
        if not come.any():
            return []
        self._pending.clear()  # what was seen since was the same explosion
        return [come.tolist()]
