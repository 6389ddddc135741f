"""`Structure`: the coupled sets of a model, and in-place pruning of them."""

import copy
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.checks import check_choice
from structlearn.arguments.sizes import ALL_UNITS, UnitKind
from structlearn.structure.channel_tracing import OUTPUT_REASON, TraceResult, trace_channels
from structlearn.structure.coupled_sets import Axis, Coupled, Layout, build_coupled_sets
from structlearn.structure.cut import Cut
from structlearn.structure.label_tracker import FIRST_FREE_LABEL, Role
from structlearn.structure.layer_sizes import update_layer_sizes
from structlearn.structure.plan import Plan
from structlearn.structure.reasons import Reason
from structlearn.structure.recurrent_state.state_tracing import with_returned_state
from structlearn.structure.residual_blocks import Block, choose_blocks, is_inside
from structlearn.structure.state_sizes import initial_state_attributes
from structlearn.structure.surgery import collect_optimizer_state, cut_tensors
from structlearn.structure.trial_cut import skippable_blocks
from structlearn.structure.trial_search import search
from structlearn.structure.uncut_sizes import record_uncut_sizes
from structlearn.structure.unreached.other_calls import Trials
from structlearn.structure.unreached.other_uses import find_protections, trace_all_experts
from structlearn.structure.unreached.protection import initially_protected
from structlearn.torch_utils.example_inputs import Example, example_arguments
from structlearn.torch_utils.reductions import sum_except_axis, sum_squares_except_axis, upcast
from structlearn.torch_utils.shards import full_tensor


class Structure:
    """The prunable units of a model and the tensor slices that belong to each, found by tracing one example.

    In a training loop::

        structure = Structure(model, images[:2])
        ...
        plan = Plan({"features.0": (0, 3, 4)})    # keep three channels of that layer
        structure.apply(plan, optimizer)          # prunes all coupled tensors; training can continue

    The forward pass may have residual sums, concatenations, flattening, grouped convolutions, recurrent cells, bare
    parameters, attention and normalizations. It may take sizes from tensors or from integer attributes, which then
    follow the cuts. Units that cannot be pruned safely are left alone (:attr:`fixed`): the model's output, entries
    selected by index, and sets whose size is hard-coded.

    Trial cuts of a copy find these attributes (:attr:`attributes`); those that the forward pass does not need keep
    their old values. If the forward pass reads tensor values, the trials need memory for one more copy of the weights.

    - Sets stay whole if values are computed from a unit's position (ALiBi's slopes), and so do the queries and keys of
      a single head, and a width that is the model's output.
    - Layers lose the same heads if they share a table of relative positions (T5) or a size in a configuration (Phi-3).
    - Heads that are merged by the input's size, as in ``y.view(B, T, C)``, form one set with the width.
    - A recurrent state that is an argument, as in ``output, hidden = model(x, hidden)``, shrinks with its layer and
      counts as "width". A hook on the pruned model lets it take states from before any cut.
    - While the heads of an ``nn.MultiheadAttention`` do not fill its width, the layer is a subclass, and
      ``nn.TransformerEncoder`` does not use its fused kernel.
    - GroupNorm loses whole groups. If it has fewer groups than channels in each, all lose the same positions.
    - A block is a module that adds something to its input, is called once, and passes nothing else on. Once removed
      (:meth:`without_blocks`), it returns its input, and its tensors are empty.
    - What the example reaches in neither mode, such as a second head, an optional input or a mask token, is not cut.
      Pruners leave the sets whole that it may depend on (:attr:`protected`), and an autoencoder's latent.
    - If the example reaches only some routed experts, a larger batch with random rows is traced.
    - A factor that depends on a width, as in ``x / x.shape[1] ** 0.5``, changes with each cut. Outputs then shift until
      training compensates.

    Args:
        model: The model.
        example: A batch for the model, or a tuple or dict of its arguments. Only shapes matter.
        units: What may be removed. "channels": those of convolutions, linear and recurrent layers. "heads": attention
            heads. "width": channels under LayerNorm, RMSNorm or GroupNorm, such as a transformer's embedding width;
            see :func:`~structlearn.structure.correct_normalizations`. "blocks": whole residual blocks.
        examples: Further calls that must keep working: batches, or functions of the model. None: try other arguments
            and methods on a copy.

    Raises:
        ValueError: the model cannot be copied, or cannot be run with the example.
    """

    def __init__(
        self,
        model: nn.Module,
        example: Example,
        units: Collection[UnitKind] = ALL_UNITS,
        *,
        examples: Sequence[Any] | None = None,
    ) -> None:
        for kind in units:
            check_choice("kind of units", kind, ALL_UNITS)
        self.model = model
        given = example_arguments(model, example)
        traced, arguments = trace_all_experts(model, given)
        self.larger_example = None if arguments is given else arguments
        """The batch that was traced in place of an example which reaches only some routed experts."""
        second_call = with_returned_state(model, arguments) if "width" in units else arguments
        if second_call is not arguments and (with_state := trace_channels(model, second_call)).state_outputs:
            traced, arguments = with_state, second_call
        layout, attributes, failed = search(model, arguments, Layout(traced).only(units), extended="width" in units)
        self.states = layout.traced.states
        """The recurrent states among the arguments."""
        self.state_outputs = traced.state_outputs
        """The numbers of the output tensors that are the next states."""
        self._axes, self._sets = layout.axes, layout.sets
        self._traits = {name: frozenset(each) for name, each in layout.traits.items()}
        self.attributes = [*initial_state_attributes(model, layout), *attributes]
        """The integer attributes that follow the width of a set."""
        first_reasons = _fixed_layer_reasons(layout.traced)
        self.fixed = {name: reason.text for name, reason in first_reasons.items()}
        """Layers whose outputs are never pruned, each with the first reason that the forward pass shows."""
        self.reasons = {
            name: reason._replace(text=OUTPUT_REASON) if name in traced.output_layers else reason
            for name, reason in first_reasons.items()
        }
        """The same with the line of the model's code. An output layer is called so even behind a softmax."""
        self._positional, self._lines = layout.positional_reasons(), layout.traced.lines
        self.failed = failed
        """The sets of channels that a hard-coded size has fixed, each with the error of its trial cut."""
        self.norms_across_units = layout.traced.norms
        """The modules that normalize across channels, each with the axis of these, counted from the end."""
        residual = layout.traced.residual if "blocks" in units else {}
        self.blocks = skippable_blocks(model, arguments, layout.traced, choose_blocks(model, residual, layout.tensors))
        """The residual blocks that can be removed or have been, by the module's name."""
        self.plan = Plan()
        """All cuts since the start, as one plan."""
        self.version = 0
        """Number of cuts so far."""
        self._cached_sets: tuple[torch.device, dict[str, Coupled]] | None = None
        self.protected: frozenset[str] = frozenset()
        """The sets and blocks that pruners leave whole. :meth:`apply` cuts them if a plan says so."""
        trials = Trials(
            model, layout, self.blocks, lambda other, plan: self.of(other).apply(plan), is_declared=examples is not None
        )
        self.protections = find_protections(trials, arguments, examples)  # last: it cuts copies of this structure
        """What the example does not reach, each with the sets and blocks that it may depend on."""
        self.invented_calls = trials.invented_calls
        """The calls that were tried on copies, for lack of `examples`."""
        self.protected = initially_protected(self.protections, self._sets)

    @property
    def sets(self) -> dict[str, Coupled]:
        """The coupled sets by name, in the order of the forward pass."""
        device = next((each.device for each in self.model.parameters()), torch.device("cpu"))
        if self._cached_sets is None or self._cached_sets[0] != device:  # the model may have been moved
            self._cached_sets = device, self.sets_on(device)
        return self._cached_sets[1]

    def sets_on(self, device: torch.device) -> dict[str, Coupled]:
        """Return the coupled sets with their index tensors on `device`, wherever the model is."""
        found = build_coupled_sets(self._axes, self._sets, device)
        return {name: replace(each, traits=self._traits[name]) for name, each in found.items()}

    @property
    def axes(self) -> list[Axis]:
        """All prunable tensor axes. Their units are numbered across all sets, in the order of `widths`."""
        return list(self._axes)

    def of(self, other: nn.Module) -> Structure:
        """Return this structure bound to a copy of the model in its current shape, without tracing again."""
        twin = copy.copy(self)
        twin.model = other
        return twin

    @property
    def widths(self) -> dict[str, int]:
        """The number of units in each set."""
        return {name: len(numbers) for name, numbers in self._sets.items()}

    def reduce(self, role: Role, of: Callable[[str, Tensor], Tensor]) -> dict[str, Tensor]:
        """Sum a function of the weights over each unit's entries of one role, in float32 or wider. Differentiable.

        Args:
            role: "in" for a unit's outgoing weights, "out" for its incoming ones.
            of: Function of a tensor's name and value (half precision is upcast to float32). It returns the values to
                sum, in the same shape or one that broadcasts to it.

        Returns:
            For each set, the sums [size].
        """

        def sums(name: str, tensor: Tensor, axis: int) -> Tensor:
            return sum_except_axis(upcast(of(name, upcast(tensor))).expand(tensor.shape), axis)

        return self._sum_by_unit(role, sums)

    @torch.no_grad()
    def norms(self, role: Role) -> dict[str, Tensor]:
        """Return the 2-norm of each unit's entries of one role: for each set [size], in float32 or wider."""
        found = self._sum_by_unit(role, lambda _, tensor, axis: sum_squares_except_axis(full_tensor(tensor), axis))
        return {name: sums.sqrt() for name, sums in found.items()}

    def _sum_by_unit(self, role: Role, sums: Callable[[str, Tensor, int], Tensor]) -> dict[str, Tensor]:
        """Return the total of each unit over its places; `sums` gives a value for each entry of a tensor's axis."""
        named, widths = self.tensors(), list(self.widths.values())
        axes = [each for each in self._axes if each.role == role]
        if not axes:
            total = torch.zeros(sum(widths), dtype=torch.float32, device=next(iter(named.values())).device)
        else:
            found = torch.cat([sums(each.tensor, named[each.tensor], each.axis) for each in axes])
            units = torch.from_numpy(np.concatenate([each.units for each in axes])).to(found.device)
            base = found.new_zeros(sum(widths) + 1)  # the last entry is for units that are never cut
            total = base.index_add(0, units.remainder(len(base)), found)[:-1]
        return dict(zip(self._sets, total.split(widths), strict=True))

    def count(self, role: Role) -> dict[str, Tensor]:
        """Return the number of each unit's entries of one role: for each set [size], float64."""
        with torch.no_grad():
            return self.reduce(role, lambda _, tensor: torch.ones_like(tensor, dtype=torch.float64))

    def tensors(self) -> dict[str, Tensor]:
        """Return all parameters and buffers by name."""
        return {**dict(self.model.named_parameters()), **dict(self.model.named_buffers())}

    def fix(self, reasons: Mapping[str, str | Reason]) -> None:
        """Never prune these sets, each for its reason. Call it before the first cut, and before making a pruner."""
        self.reasons = self.reasons | {name: self._locate(name, why) for name, why in reasons.items()}
        self.fixed = self.fixed | {name: self.reasons[name].text for name in reasons}
        stays = np.repeat([name not in reasons for name in self._sets], list(self.widths.values()))
        number = np.append(np.where(stays, np.cumsum(stays) - 1, -1), -1).astype(np.int64)
        axes = [replace(each, units=number[each.units]) for each in self._axes]
        self._axes = [each for each in axes if (each.units >= 0).any()]
        self._number_sets({name: width for name, width in self.widths.items() if name not in reasons})
        inner = {name: tuple(each for each in block.sets if each in self._sets) for name, block in self.blocks.items()}
        self.blocks = {name: self.blocks[name]._replace(sets=sets) for name, sets in inner.items() if sets}
        left = self._sets.keys() | self.blocks.keys()
        self.protections = [
            protection._replace(names=tuple(name for name in protection.names if name in left))
            for protection in self.protections
            if not left.isdisjoint(protection.names)
        ]
        self.protected = initially_protected(self.protections, self._sets)

    def _locate(self, name: str, why: str | Reason) -> Reason:
        """Give a set's reason a line: where the units meet their positions, or else where they are made."""
        reason = Reason(why) if isinstance(why, str) else why
        if name in self._positional:
            reason = reason.or_at(self._positional[name].file, self._positional[name].line)
        if name in self._sets:
            reason = reason.or_at(*self._lines.get(self.sets[name].places[0].tensor, ("", 0)))
        return reason

    def with_whole_blocks(self, plan: Plan) -> Plan:
        """Return a stored plan with all sets of the blocks that it removes. Its training may have known fewer."""
        emptied = {name for name, units in plan.keep.items() if not units}
        removed = [name for name, block in self.blocks.items() if not emptied.isdisjoint(block.sets)]
        return Plan({**plan.keep, **self.without_blocks(removed).keep})

    def without_blocks(self, names: Iterable[str]) -> Plan:
        """Return the plan that removes these of the :attr:`blocks`."""
        names = list(names)
        for name in names:
            check_choice("block", name, self.blocks)
        return Plan({each: () for name in names for each in self.blocks[name].sets})

    def blocks_removed_by(self, plan: Plan) -> dict[str, Block]:
        """Return the blocks of whose sets a plan keeps no unit."""
        return {
            name: block for name, block in self.blocks.items() if all(plan.keep.get(each) == () for each in block.sets)
        }

    def check(self, plan: Plan) -> None:
        """Raise ValueError if the plan does not fit the model's current shape."""
        in_removed_blocks = {name for block in self.blocks_removed_by(plan).values() for name in block.sets}
        for name, units in plan.keep.items():
            check_choice("set of units", name, self._sets)
            size = len(self._sets[name])
            if not units and (name in in_removed_blocks or not size):
                continue
            if not units:
                raise ValueError(f"the plan leaves no unit of {name}, which has {size}; leave one")
            if len(set(units)) < len(units) or min(units) < 0 or max(units) >= size:
                raise ValueError(
                    f"the plan keeps {len(units)} units of {name}, {min(units)} to {max(units)}, but they are numbered "
                    f"from 0 to {size - 1}, and each may stay once"
                )

    def cut_for(self, plan: Plan) -> Cut:
        """Return the cut that :meth:`apply` would make, without changing anything."""
        self.check(plan)
        blocks, parameters = self.blocks_removed_by(plan), dict(self.model.named_parameters())
        tensors = self.tensors() if blocks else {}
        emptied = {name: each for name, each in tensors.items() if any(is_inside(name, block) for block in blocks)}
        return Cut(
            plan, self.version + 1, self._axes, self._sets, parameters,
            attributes=self.attributes, states=self.states, blocks=blocks, emptied=emptied,
        )  # fmt: skip

    @torch.no_grad()
    def apply(self, plan: Plan, optimizer: Optimizer | None = None) -> Cut:
        """Prune and permute units in place: parameters, gradients, buffers, size attributes and optimizer state.

        Parameters stay the same objects, so optimizers, hooks, names and references stay valid, which they would not
        with new layers or new parameters. Optimizer state is pruned with its parameter if it has that shape,
        broadcasts to it, or is flattened. An optimizer with other state must prune that in a method `restructure(cut)`,
        which is called last. A key that has other axes for one parameter is left to it for all parameters with as many
        dimensions, so the factors of a square matrix are not mistaken for state in its shape.

        Returns:
            The cut. Use it for other tensors shaped like parameters (:meth:`Cut.select`), and for copies of the model
            such as torch's AveragedModel (:func:`structlearn.structure.cut_copy`).

        Raises:
            ValueError: the plan does not fit the model, or part of the optimizer state cannot be pruned. Nothing is
                changed.
        """
        cut = self.cut_for(plan)
        state = collect_optimizer_state(optimizer, {name: each for each, name in cut.name_of.items()})
        self.version += 1
        self.plan = self.plan.then(plan)
        self._end_protection(plan.keep.keys() | cut.blocks.keys())
        record_uncut_sizes(self.model, (each.place for each in cut.attributes))
        cut_tensors(self.model, cut, state)
        update_layer_sizes(self.model, cut)
        self._renumber_units(plan, cut)
        if optimizer is not None and hasattr(optimizer, "restructure"):
            optimizer.restructure(cut)
        return cut

    def _end_protection(self, cut: Collection[str]) -> None:
        """Stop protecting for what a plan breaks anyway, so that a training which never protected it continues."""
        if broken := self.protected.intersection(cut):
            intact = [protection for protection in self.protections if broken.isdisjoint(protection.names)]
            self.protected &= {name for protection in intact for name in protection.names}

    def _renumber_units(self, plan: Plan, cut: Cut) -> None:
        self._axes = [
            Axis(each.tensor, each.axis, each.role, units)
            for each, units in zip(self._axes, cut.units, strict=True)
            if not any(is_inside(each.tensor, block) for block in cut.blocks)
        ]
        self._number_sets({name: len(plan.keep.get(name, numbers)) for name, numbers in self._sets.items()})

    def _number_sets(self, widths: Mapping[str, int]) -> None:
        start, sets = 0, {}
        for name, size in widths.items():
            sets[name] = range(start, start + size)
            start += size
        self._sets = sets
        self._cached_sets = None


def _fixed_layer_reasons(traced: TraceResult) -> dict[str, Reason]:
    """Return the first recorded reason for each layer that has outputs which cannot be pruned."""
    found: dict[str, Reason] = {}
    for name, axes in traced.labels.items():
        for axis, labels in axes.items():
            classes = traced.same.find(labels)
            if traced.roles.get((name, axis)) == "out" and len(fixed := classes[classes < FIRST_FREE_LABEL]):
                reason = traced.why[fixed.min()].or_at(*traced.lines.get(name, ("", 0)))
                found.setdefault(name.rpartition(".")[0] or name, reason)
    return found
