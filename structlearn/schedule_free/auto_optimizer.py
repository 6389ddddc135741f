"""The optimizer of `auto`: Schedule-Free with matrix steps, on gradients in units of their peak norm."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import islice
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from structlearn.arguments import method_defaults as defaults
from structlearn.interfaces.averaging_optimizer import LEAD
from structlearn.interfaces.replicas import Replicas, SingleReplica
from structlearn.migrations.auto_state import upgrade_optimizer_state, upgrade_stack_states
from structlearn.schedule_free.lead_update import LeadUpdate
from structlearn.schedule_free.low_precision import RESIDUAL, as_float32, has_low_precision, in_float32
from structlearn.schedule_free.matrix_batch import StackBatcher
from structlearn.schedule_free.matrix_steps import MatrixStack, block_lengths
from structlearn.schedule_free.optimizer import ScheduleFreeAdamW
from structlearn.schedule_free.row_steps import ROW_STEPS, has_sparse_rows, missed_steps, step_rows
from structlearn.torch_utils.reductions import accumulation_dtype
from structlearn.torch_utils.shards import is_sharded, local_shard, total_norm

FULL_SHARE: Final = 0.2
"""The first value of 1 - beta, and without an opponent the highest."""
DEFAULT_DECAY: Final = 0.1
TABLE_DECAY_FACTOR: Final = 2.0
MAX_SPIKE: Final = 2.0
"""A gradient is clipped at this many times the peak norm: the highest recent one, after clipping."""
PEAK_FADING: Final = 0.002
"""The fraction that the peak loses in a step. At a much higher one, batches with a rare class are all clipped away."""
EARLY_FADING: Final = 2.0
"""It is at least this over the number of steps: the first gradients fall fast, and the very first may be a spike."""
NOISELESS_FADING: Final = 0.03
"""It grows up to this as beta rises. Without noise no class is rare, and tight clipping stops bursts of oscillation."""
MAX_BATCH_WEIGHTS: Final = 2**22
"""A stack, or a batch for Adam, has up to this many weights, which bounds the temporary memory."""
MIN_UNIT: Final = 2.0**-63
"""A smaller norm counts as zero: float32 cannot hold its square."""


class _Batch(NamedTuple):
    """Parameters of one group that take their step together."""

    group: int
    parameters: list[Tensor]
    stack: MatrixStack | None


def _split_by_size(parameters: list[Tensor]) -> Iterator[list[Tensor]]:
    batch: list[Tensor] = []
    weights = 0
    for parameter in parameters:
        if batch and weights + parameter.numel() > MAX_BATCH_WEIGHTS:
            yield batch
            batch, weights = [], 0
        batch.append(parameter)
        weights += parameter.numel()
    yield batch


def _gradient_norm(gradients: list[Tensor]) -> Tensor:
    """Return the 2-norm of dense gradients. In float16 it would overflow long before any of their entries does."""
    parts = []
    halves = defaultdict(list)  # one call cannot take both sharded and whole tensors
    for gradient in gradients:
        if gradient.dtype == torch.float16:
            halves[is_sharded(gradient)].append(gradient)
        else:
            parts.append(gradient)
    for members in halves.values():
        parts += torch.foreach.norm(members, ord=2, dtype=torch.float32)
    return total_norm(parts)


def _pass_on_nan(stacks: list[MatrixStack], unit: Tensor) -> None:
    """Let the weights show that the gradient had NaN, which the mask of the directions may take for zero.

    Evaluation and export recognize a divergence by that. A GPU cannot be asked, so one row gets 0 times the unit.
    """
    matrices = (local_shard(matrix) for stack in stacks for matrix in stack.parameters if matrix.grad is not None)
    if not unit.is_cpu:
        for matrix in islice(matrices, 1):
            flag = unit * 0 if matrix.dtype == torch.float16 else unit  # a finite unit may overflow float16
            matrix[:1].add_(flag.to(matrix.device), alpha=0)
    elif not math.isfinite(unit):
        for matrix in matrices:
            matrix.fill_(math.nan)


class AutoOptimizer(ScheduleFreeAdamW):
    """Takes the steps that `methods.auto` describes. :class:`AutoRate` sets its attributes.

    A parameter's state is that of :class:`ScheduleFreeAdamW`, so cuts and exchanges need not know of the bases. A
    matrix whose shape has changed begins with new ones.

    Args:
        params: Parameters or parameter groups.
        weight_decay: Decoupled weight decay.
        has_default_decay: Whether the parameters in :attr:`decayed` get at least :data:`DEFAULT_DECAY`.

    Attributes:
        matrices: The parameters that may take matrix steps.
        decayed_tables: The embeddings whose rows decay in the steps that use them, and so lose their random start.
        rows: The number of rows that these multiply in a step.
        lead_share: 1 - beta for the next steps. A group's entry of this name is the one that its leads have.
        decay_factor: A factor on the default weight decay.
        rank_factor: The part of :attr:`scale` that makes up for averaging with other ranks. Averaging does not
            weaken weight decay, so that is divided by it.
        replicas: The ranks that have the same gradients.
        peak_norm: The peak norm of the gradient; 0 before the first.
        explainer: Returns the text of :meth:`explain`.
    """

    explainer: Callable[[], str] | None = None

    def __init__(self, params: Iterable[Any], *, weight_decay: float, has_default_decay: bool) -> None:
        self._default_decay = DEFAULT_DECAY if has_default_decay else 0.0
        super().__init__(params, weight_decay=weight_decay, **defaults.AUTO_SETTING)
        self.matrices: set[Tensor] = set()
        self.decayed: set[Tensor] = set()
        self.decayed_tables: set[Tensor] = set()
        self.rows = 0.0
        self.lead_share = FULL_SHARE
        self.decay_factor = 1.0
        self.rank_factor = 1.0
        self.replicas: Replicas = SingleReplica()
        self.peak_norm = torch.zeros((), device="cpu")
        self._layout: list[Any] = []
        """What the batches were made for."""
        self._batches: dict[str, _Batch] = {}
        self._batchers: list[tuple[int, StackBatcher]] = []
        """The stacks whose steps have the same coefficients, with the index of their group."""

    def __getstate__(self) -> dict[str, Any]:
        names = ("_default_decay", "matrices", "decayed", "rows", "lead_share", "decay_factor", "peak_norm")
        own = {name: getattr(self, name) for name in (*names, "decayed_tables", "rank_factor")}
        return {**super().__getstate__(), **own, "replicas": SingleReplica(), "_layout": [], "_batches": self._batches}

    def explain(self) -> str:
        """Return what `auto` has decided: for each parameter, whether it counts as trained, why, and its rate."""
        if self.explainer is None:
            return "auto has not seen the model's weights yet, and has decided nothing."
        return self.explainer()

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group. If it has a `weight_decay`, that replaces the default one."""
        param_group.setdefault("default_decay", 0.0 if "weight_decay" in param_group else self._default_decay)
        param_group.setdefault("lead_share", FULL_SHARE)
        super().add_param_group(param_group)

    def restart(self) -> None:
        """Also forget the bases, the peak norm and beta."""
        super().restart()
        self.forget_batches()
        self.peak_norm = torch.zeros_like(self.peak_norm)
        self.lead_share, self.decay_factor = FULL_SHARE, 1.0

    def gradient_unit(self) -> float:
        """Return the peak norm, or 1 while there is none, over the factor by which the ranks' mean is less noisy."""
        return (float(self.peak_norm) or 1.0) / self.rank_factor

    # --- 16-bit weights and sparse gradients -----------------------------------------------------------

    def _takes_row_steps(self, parameter: Tensor) -> bool:
        return has_sparse_rows(parameter) and parameter not in self.matrices

    def new_state(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return the state without a residual: torch.distributed.checkpoint fails if a checkpoint lacks it."""
        state = super().new_state(parameter)
        if has_low_precision(parameter):
            state["exp_avg_sq"] = state["exp_avg_sq"].float()
        return state

    def state_of(self, parameter: Tensor) -> dict[str, Tensor]:
        """Return a parameter's state as its dtype needs it. A cast or a load may have changed that."""
        state = super().state_of(parameter)
        if has_low_precision(parameter):
            state["exp_avg_sq"] = state["exp_avg_sq"].float()
            if RESIDUAL not in state:
                state[RESIDUAL] = torch.zeros_like(parameter)
        elif RESIDUAL in state or state["exp_avg_sq"].dtype != parameter.dtype:
            state["exp_avg_sq"] = state["exp_avg_sq"].to(parameter.dtype)
            state.pop(RESIDUAL, None)
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state. What is stored in float32 stays so, and the rest takes each parameter's dtype."""
        saved: dict[str, Any] = {}  # as the other hooks have left it
        with (
            self.register_load_state_dict_pre_hook(lambda _, state: upgrade_optimizer_state(state)),
            self.register_load_state_dict_pre_hook(lambda _, state: saved.update(state)),
            torch.optim.preserve_state_dtype_on_load(preserve_dtype=False),
        ):
            super().load_state_dict(state_dict)
        for group, saved_group in zip(self.param_groups, saved["param_groups"], strict=True):
            for parameter, index in zip(group["params"], saved_group["params"], strict=True):
                entries = saved["state"].get(index, {})
                if has_low_precision(parameter):
                    for key in entries.keys() & {"exp_avg_sq", ROW_STEPS}:
                        self.state[parameter][key] = entries[key].to(parameter.device, copy=True)

    def _weights_and_leads(self, parameters: list[Tensor]) -> AbstractContextManager[tuple[list[Tensor], list[Tensor]]]:
        """Return a context with this rank's weights and leads of a batch, in at least float32, to change in place."""
        states = list(map(self.state_of, parameters))
        leads = [local_shard(state[LEAD]) for state in states]
        residuals = [local_shard(state[RESIDUAL]) for state in states if RESIDUAL in state]
        return in_float32(list(map(local_shard, parameters)), leads, residuals)

    def describe_step(self, parameter: Tensor) -> str:
        """Return the kind of step that a parameter takes."""
        kind = "Adam"
        if ROW_STEPS in self.state.get(parameter, {}):
            kind = "sparse Adam"
        elif self._blocks(parameter) or (parameter in self.matrices and not self.rows):
            kind = "matrix"
        return f"{kind}, in float32" if has_low_precision(parameter) else kind

    # --- batches ---------------------------------------------------------------------------------------

    def forget_batches(self) -> None:
        """Drop the batches with their bases. The next step makes new ones."""
        self._layout, self._batches, self._batchers = [], {}, []

    def _update_batches(self) -> None:
        """Sort the parameters into batches, if they have changed. A batch that stays the same keeps its bases."""
        layout = [[(id(parameter), parameter.shape) for parameter in group["params"]] for group in self.param_groups]
        choices = [self.rows, len(self.matrices), len(self.decayed), list(map(id, self.factors))]
        choices.append(list(self.factors.values()))
        if [layout, choices] == self._layout:
            return
        self._layout = [layout, choices]
        earlier, self._batches = self._batches, {}
        for index, group in enumerate(self.param_groups):
            positions = {parameter: position for position, parameter in enumerate(group["params"])}
            for parameters in self._alike(group["params"]):
                blocks = self._blocks(parameters[0])
                name = f"{index} {[positions[member] for member in parameters]} {list(parameters[0].shape)} {blocks}"
                if name in earlier and set(earlier[name].parameters) == set(parameters):
                    self._batches[name] = earlier[name]
                else:
                    stack = MatrixStack(parameters, blocks, group["eps"]) if blocks else None
                    self._batches[name] = _Batch(index, parameters, stack)
        stacks = defaultdict(list)
        for batch in self._batches.values():
            if batch.stack is not None:
                stacks[batch.group, self._kind(batch.parameters[0])].append(batch.stack)
        weights = sum(map(torch.numel, self._parameters()))
        self._batchers = [(index, StackBatcher(members, weights)) for (index, _), members in stacks.items()]

    def _kind(self, parameter: Tensor) -> tuple[Any, ...]:
        """Return what the parameters of a group must share to take their step together."""
        decays = parameter in self.decayed, parameter in self.decayed_tables
        return parameter.device, parameter.dtype, decays, self.factors.get(parameter)

    def _blocks(self, parameter: Tensor) -> dict[int, int]:
        if parameter not in self.matrices or not parameter.numel():
            return {}
        return block_lengths(parameter.shape, self.rows)

    def _alike(self, parameters: list[Tensor]) -> Iterator[list[Tensor]]:
        kinds = defaultdict(list)
        for parameter in parameters:
            shape = parameter.shape if self._blocks(parameter) else None
            kinds[self._kind(parameter), shape].append(parameter)
        for members in kinds.values():
            yield from _split_by_size(members)

    # --- the step --------------------------------------------------------------------------------------

    def gradients(self) -> list[Tensor]:
        """Return the gradients of the groups that are not frozen."""
        parameters = (parameter for group in self.param_groups if group["lr"] for parameter in group["params"])
        return [parameter.grad for parameter in parameters if parameter.grad is not None]

    def _step_groups(self) -> None:
        if torch.compiler.is_compiling():  # each step has other coefficients, and would be compiled again
            torch.compiler.disable(self._step_groups)()
            return
        gradients = self.gradients()
        if not gradients:
            super()._step_groups()
            return
        self._update_batches()
        unit = self._measure(gradients)
        for index, group in enumerate(self.param_groups):
            if group["lr"] * self.scale:
                self._step_batches(index, group, unit)

    def _step_batches(self, index: int, group: dict[str, Any], unit: Tensor) -> None:
        lr, newest = self._advance(group)
        ratio, group["lead_share"] = self.lead_share / group["lead_share"], self.lead_share
        lr *= self.scale
        if newest >= 1:  # the first step shares the average with the initial weights
            newest = 0.5
        for batch in self._batches.values():
            if batch.group == index:
                self._rescale_leads(batch, ratio)
                if batch.stack is None:
                    self._step_batch(batch, group, lr, newest, unit)
        batchers = [batcher for of_group, batcher in self._batchers if of_group == index]
        for batcher in batchers:
            self._step_matrices(batcher, group, lr, newest, unit)
        _pass_on_nan([stack for batcher in batchers for stack in batcher.stacks], unit)

    def _measure(self, gradients: list[Tensor]) -> Tensor:
        """Update the peak norm, and return what the gradients are divided by: that norm, or more for a spike."""
        dense = [gradient.coalesce().values() if gradient.is_sparse else gradient for gradient in gradients]
        step = 1 + max(group["steps"] for group in self.param_groups)
        fading = max(EARLY_FADING / step, min(PEAK_FADING * FULL_SHARE / self.lead_share, NOISELESS_FADING))
        if all(gradient.is_cpu and gradient.dtype == torch.float32 and not is_sharded(gradient) for gradient in dense):
            return self._measure_on_host(dense, fading)
        norm = _gradient_norm(dense)
        norm = norm.to(accumulation_dtype(norm))
        peak = torch.where(self.peak_norm == 0, norm, self.peak_norm)
        self.peak_norm = norm.clamp((1 - fading) * peak, MAX_SPIKE * peak)
        unit = self.peak_norm.maximum(norm)
        return unit.masked_fill_(unit < MIN_UNIT, 1.0)

    def _measure_on_host(self, gradients: list[Tensor], fading: float) -> Tensor:
        """Do the same with Python's numbers. Operators on scalars would take a tenth of a tiny model's step."""
        norm = math.hypot(*map(float, torch.foreach.norm(gradients)))
        peak = float(self.peak_norm) or norm
        peak = math.nan if math.isnan(norm + peak) else min(max(norm, (1 - fading) * peak), MAX_SPIKE * peak)
        unit = max(peak, norm)
        self.peak_norm = torch.scalar_tensor(peak, dtype=torch.float32, device="cpu")
        return torch.scalar_tensor(1.0 if unit < MIN_UNIT else unit, dtype=torch.float32, device="cpu")

    def _rescale_leads(self, batch: _Batch, ratio: float) -> None:
        """Move y to where a new beta puts it. x and z stay."""
        if ratio == 1:
            return
        parameters = [parameter for parameter in batch.parameters if ROW_STEPS not in self.state_of(parameter)]
        if parameters:
            with self._weights_and_leads(parameters) as (weights, leads):
                torch.foreach.add_(weights, leads, alpha=ratio - 1)
                torch.foreach.mul_(leads, ratio)

    def _shrink(self, parameter: Tensor, group: dict[str, Any], lr: float) -> float:
        """Return the fraction that z loses to the weight decay in a step."""
        return min(lr * self.decay_of(parameter, group), 0.5)

    def _step_matrices(
        self, batcher: StackBatcher, group: dict[str, Any], lr: float, newest: float, unit: Tensor
    ) -> None:
        """Take the matrix steps of some stacks."""
        first, dtype = batcher.stacks[0].parameters[0], batcher.stacks[0].floors.dtype
        lr *= self.factors.get(first, 1.0)
        update = LeadUpdate.of_step(lr, self._shrink(first, group, lr), newest, group["lead_share"])
        # A product takes a number as its factor for free, but reading one from a GPU would wait for it.
        inverse = 1 / float(unit) if unit.is_cpu else unit.to(first.device, dtype).reciprocal()
        kind = first.device.type
        with torch.autocast(kind, enabled=False) if torch.is_autocast_enabled(kind) else nullcontext():
            for batch in batcher.batches():
                directions = batch.directions(self._squares_of, inverse, update.direction_scale(dtype), self.replicas)
                stepping = [index for index, matrix in enumerate(batch.parameters) if matrix.grad is not None]
                with self._weights_and_leads([batch.parameters[index] for index in stepping]) as (weights, leads):
                    update.apply(weights, leads, [directions[index] for index in stepping])
                del directions, weights, leads  # before the next batch allocates its own

    def _squares_of(self, parameter: Tensor) -> Tensor:
        return self.state_of(parameter)["exp_avg_sq"]

    def _step_batch(self, batch: _Batch, group: dict[str, Any], lr: float, newest: float, unit: Tensor) -> None:
        """Take Adam's steps. The leads are updated while the parameters hold x, which then gain a multiple of them."""
        first, share = batch.parameters[0], group["lead_share"]
        lr *= self.factors.get(first, 1.0)
        shrink = self._shrink(first, group, lr)
        row_shrink = min(lr * self.row_decay_of(first, group), 0.1)
        update = LeadUpdate.of_step(lr, shrink, newest, share)
        unit = unit.to(first.device)
        parameters = []
        for parameter in batch.parameters:
            if self._takes_row_steps(parameter):
                state = self.state_of(parameter)
                step_rows(parameter, state, group, lr=lr, shrink=shrink, row_shrink=row_shrink, unit=unit)
            elif parameter.grad is not None:
                parameters.append(parameter)
        if not parameters:
            return

        with self._weights_and_leads(parameters) as (weights, leads):
            torch.foreach.add_(weights, leads, alpha=-1.0)
            if row_shrink:  # `share` times z is the lead plus `share` times x
                for table, average, lead in zip(parameters, weights, leads, strict=True):
                    fractions = row_shrink * missed_steps(table, self.state[table], unit)
                    lead.mul_(1 - fractions).addcmul_(average, fractions, value=-share)
            if shrink:
                torch.foreach.add_(leads, weights, alpha=-update.pull)
            self._adam_step(parameters, leads, group, kept=update.kept, rate=update.rate, unit=unit)
            torch.foreach.add_(weights, leads, alpha=update.gain)

    def decay_of(self, parameter: Tensor, group: dict[str, Any]) -> float:
        """Return the present weight decay of a parameter in a group."""
        default = group["default_decay"] * self.decay_factor if parameter in self.decayed else 0.0
        return float(max(group["weight_decay"], default)) / self.rank_factor

    def row_decay_of(self, parameter: Tensor, group: dict[str, Any]) -> float:
        """Return the further weight decay of a table's rows, for each step that they have missed."""
        if parameter not in self.decayed_tables:
            return 0.0
        return float(TABLE_DECAY_FACTOR * group["default_decay"] * self.decay_factor) / self.rank_factor

    def _adam_step(
        self,
        parameters: list[Any],
        leads: list[Tensor],
        group: dict[str, Any],
        *,
        kept: float,
        rate: float,
        unit: Tensor,
    ) -> None:
        """Multiply the leads by `kept`, and subtract `rate` times Adam's direction."""
        operands = [self._operands(parameter, parameter.grad) for parameter in parameters]
        _, stored_leads, gradients, squares, steps = map(list, zip(*operands, strict=True))
        if has_low_precision(parameters[0]):
            gradients = as_float32(gradients)
        else:
            leads = stored_leads  # as real numbers
        scaled = list(torch.foreach.div(gradients, unit.to(gradients[0].dtype)))
        adamw(
            leads, scaled, scaled, squares, [], steps, fused=True, amsgrad=False, maximize=False, beta1=0.0,
            beta2=group["betas"][1], lr=rate, weight_decay=(1 - kept) / rate, eps=group["eps"],
        )  # fmt: skip

    # --- the state that belongs to no single parameter -------------------------------------------------

    def shared_state(self) -> dict[str, Any]:
        """Return the bases, the peak norm, beta, and the steps of sparse rows."""
        self._update_batches()
        stacks = [[name, batch.stack.state_dict()] for name, batch in self._batches.items() if batch.stack is not None]
        # torch.distributed.checkpoint skips these in a parameter's state, because a new optimizer does not have them.
        states = enumerate(self.state.get(parameter, {}) for parameter in self._parameters())
        counts = [[index, state[ROW_STEPS]] for index, state in states if ROW_STEPS in state]
        return {
            "lead_share": self.lead_share,
            "decay_factor": self.decay_factor,
            "peak_norm": self.peak_norm,
            "stacks": stacks,
            **({ROW_STEPS: counts} if counts else {}),
        }

    def _parameters(self) -> list[Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`shared_state`, once the parameters have their shapes and :attr:`rows` is set."""
        self.lead_share, self.decay_factor = state["lead_share"], state["decay_factor"]
        self.peak_norm = state["peak_norm"].to("cpu", copy=True)
        self._layout = []  # the batchers may keep copies of the present bases
        self._update_batches()
        for index, counts in state.get(ROW_STEPS, []):
            table = self._parameters()[index]
            self.state_of(table)[ROW_STEPS] = counts.to(table.device, torch.float32, copy=True)
        stacks = {name: batch.stack for name, batch in self._batches.items() if batch.stack is not None}
        present = {name: stack.state_dict() for name, stack in stacks.items()}
        for name, saved in upgrade_stack_states(dict(state["stacks"]), present).items():
            stacks[name].load_state_dict(saved)
