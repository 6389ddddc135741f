"""The sections ``pruning`` (structured) and ``sparsity`` (unstructured). Methods come from ``structlearn.methods``."""

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments.sizes import Size, UnitKind
from structlearn.arguments.used_values import OFF
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import method_union
from structlearn.methods.budget import budget, is_import_path
from structlearn.methods.custom_pruning import StoppingRule
from structlearn.methods.method import Method
from structlearn.methods.options import Flag, PathText, section
from structlearn.methods.sparsity import AtStart, Sparsity, ticket
from structlearn.methods.unit_pruning import UnitRemoval, prunes_by_epochs, units_field


@section
class NoPruning(Method):
    """No units are removed."""

    name: Literal["none"] = "none"

    can_shard = True
    depends_on_length = False


@section
class CustomPruning(CustomSection, UnitRemoval):
    """A pruner of your own, a subclass of `structlearn.CustomPruner`. It gets all keys that are not listed here.

    It decides after each epoch which units stay. To reach a given size with your own scores, give `budget` a
    `criterion` instead.
    """

    units: Annotated[tuple[UnitKind, ...], *units_field("channels", "heads", "width")] = ("channels",)
    """What it may remove, as for `budget`."""
    stopping_rule: Annotated[StoppingRule | None, OFF] = None
    """End pruning and the run as the methods with a penalty do; null: the pruner acts until the run's last epoch.
    If your constructor has a parameter of this name, it gets the value instead, unless `options` gives it one."""


if TYPE_CHECKING:
    PruningConfig = Method
else:
    PruningConfig = method_union("pruning", "none", NoPruning, custom=CustomPruning)


@section
class MaskFile(AtStart):
    """Keep the weights that a mask file names: that of another run, or of one level of a ticket.

    With the same seed and no `control`, the run trains that level's ticket again. The result is bit-identical with ReLU
    and biases that start at 0, without `rewind` and `rescale`.
    """

    name: Literal["mask"] = "mask"
    file: PathText
    """A file in a run's folder `masks`, or any safetensors file with a tensor of 0 and 1 for each pruned layer, by the
    layer's name."""
    rescale: Flag = False
    """Scale the kept weights of each layer so that their sum of squares equals that of all its weights before pruning.
    """


if TYPE_CHECKING:
    SparsityConfig = Sparsity
else:
    SparsityConfig = method_union("sparsity", "snip", MaskFile)


def custom_pruning_sections(pruning: Method) -> dict[str, CustomSection]:
    """Return a custom pruner or criterion, by its dotted key."""
    if isinstance(pruning, budget) and is_import_path(pruning.criterion):
        return {"pruning.criterion": CustomSection(name=pruning.criterion, options=pruning.criterion_options or {})}
    return {"pruning": pruning} if isinstance(pruning, CustomPruning) else {}


def has_phases(pruning: Method) -> bool:
    """Return whether plateaus of the validation score end a method's pruning, lower the rate, and end the run."""
    return prunes_by_epochs(pruning) or (isinstance(pruning, CustomPruning) and pruning.stopping_rule is not None)


def budget_sizes(pruning: Method) -> list[Size]:
    """Return the sizes that ``budget`` prunes to; none for other methods, and for options that the checks refuse."""
    with suppress(ValueError):
        return pruning.target_sizes() if isinstance(pruning, budget) else []
    return []


def count_levels(sparsity: Sparsity | None) -> int:
    """Return how many times a run trains its network from the start."""
    return len(sparsity.rates()) + 1 if isinstance(sparsity, ticket) else 1
