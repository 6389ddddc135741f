"""The options that name a size to prune to."""

from typing import TYPE_CHECKING, Annotated, Any, Final

from pydantic import PlainSerializer, PlainValidator, WithJsonSchema
from pydantic_core import PydanticCustomError

from structlearn.arguments.sizes import MeasureName, Size, parse_size
from structlearn.arguments.used_values import IfNull
from structlearn.methods.options import Count, section

if TYPE_CHECKING:
    from structlearn.budget import CutSchedule, SizeLimit
    from structlearn.methods.method import Setting
    from structlearn.structure import Structure

MEASURES: Final[tuple[MeasureName, ...]] = ("flops", "parameters", "latency")


def size_field(*measures: MeasureName) -> tuple[Any, ...]:
    """Return the annotations of a field that takes a size in any of these measures."""

    def check(given: Any) -> Any:
        problems = []
        for measure in measures:
            try:
                parse_size(measure, given)
            except ValueError as error:
                problems.append(str(error))
            else:
                return given if isinstance(given, str) else float(given)
        raise PydanticCustomError("size", problems[0])

    schema = WithJsonSchema({"anyOf": [{"type": "number", "exclusiveMinimum": 0}, {"type": "string"}]})
    return PlainValidator(check), PlainSerializer(lambda given: given), schema


FlopsSize = Annotated[float | str, *size_field("flops")]
ParametersSize = Annotated[float | str, *size_field("parameters")]
LatencySize = Annotated[float | str, *size_field("latency")]
AnySize = Annotated[float | str, *size_field(*MEASURES)]


@section
class SizeTarget:
    """A size to prune to. Give one of `flops`, `parameters` and `latency`."""

    flops: Annotated[FlopsSize | None, IfNull(reason="another measure gives the size")] = None
    """FLOPs of the forward pass for one sample, as `torch.utils.flop_counter` counts them (two for a multiply-add): a
    fraction of the unpruned model's, such as 0.25 or 25%, or an amount such as 20M."""
    parameters: Annotated[ParametersSize | None, IfNull(reason="another measure gives the size")] = None
    """Parameters of the exported model, before its BatchNorms are merged: a fraction of the unpruned model's, or an
    amount such as 50K."""
    latency: Annotated[LatencySize | None, IfNull(reason="another measure gives the size")] = None
    """Time of the forward pass for one batch: a fraction of the unpruned model's, or a time such as 2ms. Copies are
    timed on the training device in evaluation mode, without autocast or compilation, with a margin of 2 %. Prefer a
    fraction: both models are then timed in turns, so other load mostly cancels. Timings vary by about a tenth, so the
    model can end above the budget, and two runs with one seed can end with different widths."""
    latency_batch_size: Annotated[Count | None, IfNull(reason="it is for a latency")] = None
    """Samples in the batch whose latency is measured; null: as many as in a training batch (for `prepare`: in the
    example)."""
    multiple_of: Annotated[Count | None, IfNull(rule="chosen for each layer, mostly 8")] = None
    """Pruned layers have a multiple of this many units. null: of 8, which devices compute fastest; from 256 units on of
    16, from 512 on of 32, and so on; below 32 of 4, except for a latency. Finer widths are then used where the size
    would be over 5 % below the budget. Attention heads and the groups of a GroupNorm go one by one."""
    until_step: Count | None = None
    """Step at which the size is reached; the remaining steps are fine-tuning. `budget` makes its first cut after a
    fifth of these steps. null: after 40 % of all steps; for a `target`, after half of them."""

    @property
    def measure(self) -> MeasureName:
        """The measure of the size."""
        return next((each for each in MEASURES if getattr(self, each) is not None), "flops")

    def target_sizes(self) -> list[Size]:
        """Return the sizes to reach, in their order.

        Raises:
            ValueError: the options name no size, or contradict each other.
        """
        named = [each for each in MEASURES if getattr(self, each) is not None]
        if len(named) > 1:
            raise ValueError(f"got {' and '.join(named)}, but a size has one measure; give one of them")
        if self.latency_batch_size is not None and self.measure != "latency":
            raise ValueError(f"latency_batch_size is for a latency, not for {self.measure}; leave it out")
        given = [*self._earlier_sizes(), *(getattr(self, each) for each in named)]
        if not given:
            raise ValueError("no size is given; give one of flops, parameters and latency, such as flops: 0.25")
        try:
            return list(dict.fromkeys(parse_size(self.measure, each) for each in given))
        except ValueError as error:
            raise ValueError(f"got the sizes {given} for {self.measure}; for each, {error}") from None

    def _earlier_sizes(self) -> tuple[float | str, ...]:
        return ()

    def cut_schedule(self, steps: int | None) -> "CutSchedule":
        """Return the schedule for a training of this length, if it is known. Raise ValueError for bad options."""
        from structlearn.budget import CutSchedule

        return CutSchedule.of(steps, self.until_step, len(self.target_sizes()))

    def limit_and_schedule(
        self, structure: "Structure", setting: "Setting", *, uniform: bool = False
    ) -> "tuple[SizeLimit, CutSchedule]":
        """Return the arguments of a :class:`~structlearn.budget.StepPruner` for the uncut model."""
        from structlearn.budget import SizeLimit
        from structlearn.pruning.pruner import check_has_units
        from structlearn.torch_utils.example_inputs import place_example

        check_has_units(structure)
        sizes, schedule, model = self.target_sizes(), self.cut_schedule(setting.steps), structure.model
        example = place_example(model, setting.example)
        batch_size = self.latency_batch_size or setting.batch_size
        limit = SizeLimit(
            structure,
            example,
            sizes,
            multiple=self.multiple_of,
            batch_size=batch_size,
            pruned_copy=setting.pruned_copy,
            uniform=uniform,
            ranks=setting.ranks,
            restore_uncut=setting.restore_uncut,
            flop_counter=setting.flop_counter,
        )
        return limit, schedule
