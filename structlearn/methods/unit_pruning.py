"""Base classes of the structured pruning methods, with their common options."""

from dataclasses import replace
from itertools import combinations
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeGuard

from pydantic import PlainSerializer, PlainValidator, WithJsonSchema, model_validator
from pydantic_core import ArgsKwargs, PydanticCustomError

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.sizes import ALL_UNITS, Size, UnitKind
from structlearn.arguments.used_values import OFF, IfNull
from structlearn.methods.declarations import Copies, Examples
from structlearn.methods.facts import Context, OptionProblems
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Count, Flag, Positive, section
from structlearn.methods.size_target import SizeTarget

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch.optim import Optimizer

    from structlearn.pruning.pruner import BasePruner, StrengthPruner
    from structlearn.structure import Structure

MIN_LR = 1e-7
"""Learning rate below which pruning without fine-tuning ends by default (ShrinkNets draft, section 4.1.1)."""
EPOCH_OPTIONS: Final = ("patience", "fine_tuning", "min_lr", "every_epochs", "until_epoch", "patience_from_epoch")
"""The options that schedule pruning by epochs, which a `target` does by steps."""
NO_SIZE: Final = "nothing says how much to prune, and no strength suits all models; give a target"


def units_field(*supported: UnitKind) -> tuple[Any, ...]:
    """Return the annotations of the option `units`, for a method that can remove these kinds. Order does not matter."""

    def check(given: Any) -> tuple[UnitKind, ...]:
        kinds, allowed = [given] if isinstance(given, str) else given, ", ".join(supported)
        if not isinstance(kinds, list | tuple | set) or not kinds or any(each not in ALL_UNITS for each in kinds):
            problem = f"give a list with one or more of: {allowed}"
        elif others := [each for each in ALL_UNITS if each in kinds and each not in supported]:
            problem = f"this method cannot remove {' or '.join(others)}; choose among {allowed}, or use budget"
        elif "blocks" in kinds and not {"channels", "heads"} & set(kinds):
            problem = "a block is weighed by the channels or heads in it; add one of these"
        else:
            return tuple(each for each in supported if each in kinds)
        raise PydanticCustomError("units", problem)

    schema = {"type": "array", "items": {"enum": list(supported), "type": "string"}, "minItems": 1}
    return PlainValidator(check), PlainSerializer(list), WithJsonSchema(schema)


def _check_sizes_fall(sizes: list[Size]) -> None:
    """Raise ValueError if fractions or amounts rise. Only the model tells how a fraction compares with an amount."""
    for earlier, later in combinations(sizes, 2):
        if earlier.relative == later.relative and later.value > earlier.value:
            raise ValueError(f"got the size {later} after {earlier}; give the sizes in falling order")


class UnitRemoval(Method):
    """A method that removes units from the model during training."""

    key = "pruning"
    removes_units = True
    units: tuple[UnitKind, ...] = ("channels",)
    """What the method may remove. A subclass declares it as an option, with :func:`units_field`."""

    @property
    def size_target(self) -> SizeTarget | None:
        """The size to prune to, by cuts between steps; None if the method cuts at the ends of epochs."""
        return None

    @property
    def declared_copies(self) -> Copies:
        """The script's copies of the model that follow the cuts; None: they are searched for."""
        return None

    @property
    def declared_calls(self) -> Examples:
        """The further calls of the model that must keep working; None: they are searched for."""
        return None

    @property
    def needs_validation(self) -> bool:
        """Whether the validation score decides when pruning ends."""
        return self.size_target is None

    def optimizer_warning(self, optimizer: "Optimizer") -> str:
        """Return why the method prunes badly under this optimizer; mostly nothing."""
        return ""

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse options that name no size, or contradict each other."""
        if self.size_target is not None:
            try:
                _check_sizes_fall(self.size_target.target_sizes())
            except ValueError as error:
                yield "" if isinstance(self, SizeTarget) else "target", str(error)


@section
class UnitPruning(UnitRemoval):
    """Keys common to the structured pruning methods that have a penalty.

    :class:`structlearn.pruning.Pruner` describes the two phases.
    """

    units: Annotated[tuple[UnitKind, ...], *units_field("channels")] = ("channels",)
    """What may be removed; by default all that the method can remove. channels: those of convolutions, linear and
    recurrent layers; heads: attention heads; width: channels under LayerNorm, RMSNorm or GroupNorm, such as a
    transformer's embedding width. Only `budget` removes whole blocks."""
    patience: Count = defaults.PRUNING_PATIENCE
    """Epochs without improvement that end pruning, and then each of the three stages of fine-tuning. Each stage has a
    tenth of the learning rate of the stage before. `schedule` multiplies the rate, too: leave it constant."""
    fine_tuning: Flag = True
    """Fine-tune the model without the penalty once pruning no longer improves it. false: prune until training ends, as
    ShrinkNets was published. The learning rate is then divided by 10 after every `patience` epochs without a better
    validation accuracy, and training ends where it would fall below `min_lr`. The best of all epochs is selected, with
    the units that it had."""
    min_lr: Annotated[Positive | None, IfNull(reason="it is for fine_tuning: false")] = None
    """With `fine_tuning: false`, the minimum learning rate; null: 1e-7."""
    every_epochs: Count = 1
    """Number of epochs between two removals of units."""
    absorb: Flag = False
    """Add the contribution of removed units to the biases of the next layers, if it is constant on validation samples
    (as for a unit whose incoming weights are 0)."""
    until_epoch: Annotated[Count | None, IfNull(reason="no epoch ends the pruning")] = None
    """Last epoch of pruning, if `patience` has not ended it earlier; fine-tuning follows. null: only `patience` ends
    it. A run of three epochs or more that sets neither key prunes for 70 % of its initial `epochs`. `scalp` warns
    if this key ends its pruning before the widths have settled.
    """
    target: Annotated[SizeTarget | None, OFF] = None
    """A size to reach, such as ``{parameters: 0.1}``. About 40 times until `target.until_step`, negligible units are
    removed, and the strength is raised or lowered. `strength` is only its initial value, and may be off by a factor of
    1,000. The current one is in the record's /structure/strength, or `run.pruner.strength`. A model that falls far
    behind also loses its lowest-scoring units, with a warning if that divides its size by more than 1.5. In a
    pretrained model, units that are not negligible are ranked as by `budget`. Fine-tuning without the penalty follows.
    Not with `patience`, `until_epoch`, `every_epochs`, `fine_tuning` or `min_lr`. null: the size follows from
    `strength`, and a method that is on course to remove nothing warns early."""
    patience_from_epoch: Annotated[Count | None, IfNull(reason="all epochs count")] = None
    """First epoch that counts for the `patience` of pruning; null: 1. A weak penalty may need hundreds of epochs to
    remove its first unit, and a plateau of the accuracy would end pruning before that. `until_epoch` still ends it. Not
    with `target`, or without `fine_tuning`."""

    @property
    def lowest_lr(self) -> float:
        """The option `min_lr`, or its default."""
        return self.min_lr or MIN_LR

    @property
    def removes_vanished_units(self) -> bool:
        """True: units are judged by the size of their penalized weights."""
        return True

    @property
    def size_target(self) -> SizeTarget | None:
        """The size to prune to, if any."""
        return self.target

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse proximal steps that make no zeros, and options of a phase that will not come."""
        yield from super().own_problems(context)
        if self.shrinks(sgd=False) and getattr(self, "penalty", None) == "l2":
            reason = f"but the proximal step of {context.setting(self, 'penalty', 'l2')} only scales them"
            yield "proximal", f"true makes weights exactly 0, {reason}; set it false, or use group_lasso or l1"
        if self.target is not None:
            return
        no_fine_tuning = context.setting(self, "fine_tuning", value=False)
        if self.fine_tuning:
            if self.min_lr is not None:
                yield "min_lr", f"it is for {no_fine_tuning}; leave it out"
            return
        if self.until_epoch is not None:
            yield "until_epoch", f"it is where fine-tuning begins, and {no_fine_tuning} has none; leave it out"
        if self.patience_from_epoch is not None:
            yield "patience_from_epoch", f"it delays fine-tuning, and {no_fine_tuning} has none; leave it out"
        least, first = self.lowest_lr, context.optimizer.lr if context.optimizer else None
        if first is not None and first <= least:
            yield "min_lr", f"the learning rate is {first:g} at first, and min_lr {least:g}; give a smaller min_lr"

    def unused_options(self, trained: "Callable[[], bool]") -> OptionProblems:
        """Yield `until_epoch` if pruning ends before its first cut."""
        yield from super().unused_options(trained)
        if self.until_epoch is not None and self.until_epoch < self.every_epochs:
            reason = f"units are first removed after epoch {self.every_epochs} (every_epochs), so none will be"
            yield "until_epoch", f"got {self.until_epoch}, but {reason}; give that or more"

    def overridden_options(self) -> "Iterator[tuple[str, str]]":
        """Yield the options that were set and that `target` overrides."""
        if self.target is None:
            return
        for option in EPOCH_OPTIONS:
            if (value := getattr(self, option)) != getattr(UnitPruning, option):
                reason = "which prunes by steps and then fine-tunes; leave it out (target.until_step ends pruning)"
                yield option, f"got {str(value).lower()} beside target, {reason}"
        if getattr(self, "strength", None) == 0:
            yield "strength", "got 0 beside target, whose controller multiplies it; give more, or leave it out"

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "BasePruner":
        """Return the pruner for the model; with a `target`, one that steers the method's own."""
        pruner = self._pruner(structure, setting, optimizer)
        if self.target is None:
            return pruner
        from structlearn.budget.target_pruner import PENALTY_SHARE, TargetPruner

        limit, schedule = self.target.limit_and_schedule(structure, setting)
        if self.target.until_step is None:
            schedule = replace(schedule, until_step=max(1, round(PENALTY_SHARE * schedule.stage_steps)))
        samples = setting.typical_inputs if self.absorb else None
        multiple, pretrained = self.target.multiple_of, setting.is_pretrained(structure.model)
        return TargetPruner(pruner, limit, schedule, multiple=multiple, samples=samples, pretrained=pretrained)

    def _pruner(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "StrengthPruner":
        """Return the method's pruner, with a constant strength."""
        raise NotImplementedError

    def _phase_options(self, optimizer: "Optimizer") -> dict[str, Any]:
        """Return the pruner's arguments that determine when its phases end."""
        if self.fine_tuning:
            return {"patience": self.patience}
        first = max(float(group["lr"]) for group in optimizer.param_groups)
        return {"patience": self.patience, "min_factor": self.lowest_lr / first}


@section
class PlainPenaltyPruning(UnitPruning):
    """Structured pruning by a penalty on unscaled layers, for which no `strength` suits most models."""

    @model_validator(mode="before")
    @classmethod
    def _require_size_in_call(cls, given: Any) -> Any:
        """Refuse a call in Python that leaves the size open. A configuration is checked by its set of defaults."""
        if isinstance(given, ArgsKwargs):
            options = given.kwargs or {}
            if options.get("target") is None and "strength" not in options:
                raise PydanticCustomError("no_size", f'{NO_SIZE}, such as target={{"parameters": 0.1}}, or a strength')
        return given

    @property
    def prefers_auto(self) -> bool:
        """Whether there is a `target`. On 1,000 classes, proximal SGD scored 39 % at a size where `auto` had 80."""
        return self.target is not None


def prunes_by_epochs(method: object) -> TypeGuard[UnitPruning]:
    """Return whether a method cuts at the ends of epochs, in phases that depend on the validation score."""
    return isinstance(method, UnitPruning) and method.target is None
