"""The base class of methods, with the hooks through which they change a model and its training.

To add a method:

1. Add a module here with a subclass of `Method`, and a line to ``structlearn/methods/__init__.py``. Its fields are its
   options and defaults, with `name` first. It is then a function for `prepare`, and a choice in the section of the
   configuration that `key` names. Import torch only inside functions, because login nodes read the options without it.
   A default that the algorithm's class needs too goes into ``structlearn/arguments/method_defaults.py``.
2. Write the algorithm. Keep per-unit state in float buffers of the model, which are averaged, pruned and saved with it.

   - Structured pruning: a `Pruner` or `PenaltyPruner` in ``structlearn/pruning/``. A `StrengthPruner` takes a `target`
     if its options subclass `UnitPruning` and implement `_pruner`.
   - An importance for pruning to a size: a `StepPruner` with `statistics` and `importance` in ``structlearn/budget/``.
   - A score for single weights: a function in ``structlearn/sparse/weight_scores.py`` and a case in
     ``structlearn/sparse/prune_at_init.py``. For more than a score, subclass `Sparsifier`.
   - A regularizer: a `Regularizer` in ``structlearn/regularizers/``. Its hooks act if ``module.training``. They are
     module-level functions, or methods of a small object that is copied and pickled with the model. If they do not
     affect the structure, that object has ``structural = False``.
   - A penalty on weights: a `Penalty` in ``structlearn/penalties/``, its factor for each tensor or group in
     ``structlearn/penalties/layer_factors.py``, and its name and layers in
     ``structlearn/penalties/network_penalty.py``.

3. Declare its facts (``structlearn/methods/facts.py``), from which follows what it can be combined with. Rules that
   concern only this method go into its `own_problems`, `problems_beside` and `check_task`. Runs of several lengths
   share their beginning only if it sets `depends_on_length` to false.
4. Test its formula against one that is written from the publication. Then add it to the common tests:

   - pruning: ``tests/unit/hpc/methods/test_structured_pruning.py`` and ``tests/parallel/test_pruning.py``;
   - a regularizer: `ALL` in ``tests/unit/hpc/methods/test_build_training_regularizers.py``;
   - a penalty: `by_hand` in ``tests/unit/structlearn/penalties/test_network_penalty.py``.
"""

from annotationlib import Format, get_annotations
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal

from structlearn.methods.facts import Context, MethodFacts, OptionProblems
from structlearn.methods.facts import Task as Task  # noqa: PLC0414

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.interfaces.process_group import Collectives
    from structlearn.interfaces.step_hook import StepHook
    from structlearn.pruning.pruner import BasePruner
    from structlearn.regularizers import Regularizer
    from structlearn.sparse.weight_scores import Batches
    from structlearn.structure import Example, Plan, Structure

DEFAULT_SHARE: Final = 0.1
"""Default strength of a penalty, as a fraction of the strength of the corresponding prior."""


@dataclass(frozen=True)
class Setting:
    """Information about the task and the data that methods may need."""

    task: Task = "classification"
    """The kind of task."""
    samples: int | None = None
    """Number of targets in the training set: one for each sample, or for each position of a sequence."""
    inputs: "Example | None" = None
    """An example batch for the model, or None if none was given."""
    trained: bool | None = None
    """Whether the model is pretrained, so that methods must preserve its function; None: detect it from the weights."""
    deviation: "Tensor | None" = None
    """Standard deviation by which regression targets were divided; None: they are in their original units."""
    batches: "Batches | None" = None
    """A re-iterable of (inputs, targets) training batches, or None if none was given."""
    steps: int | None = None
    """Number of optimizer steps in the whole training, or None if it is not known."""
    batch_size: int | None = None
    """Number of samples in one rank's training batch, or None if it is not known."""
    pruned_copy: "Callable[[Plan], nn.Module] | None" = None
    """For a pruner: returns a copy of the model as it would be exported after one more cut."""
    typical_inputs: "Callable[[], Example] | None" = None
    """For a pruner: returns inputs on the model's device, the same on all ranks."""
    is_task_assumed: bool = False
    """Whether only a custom criterion knows what the outputs mean, so that `task` is no more than the default."""
    ranks: "Collectives | None" = None
    """For a pruner or a step hook: the ranks that create it together; None: those of torch.distributed."""
    has_run: bool = True
    """False under `structlearn.optimizer`, whose user holds only the model and the optimizer."""
    restore_uncut: "Callable[[nn.Module], None] | None" = None
    """For a pruner whose fractions refer to the sizes before an earlier pruning: gives a copy of the model these."""
    will_shard: bool = False
    """Whether the training shards the model itself, so that no device has room for a second one."""
    flop_counter: "Callable[[nn.Module, Example], dict[str, float]] | None" = None
    """For a pruner: returns the FLOPs of each module of a model; None: a plain forward pass counts them."""
    without_batch_norm: tuple[str, ...] | None = None
    """The layers after which a scaling adds no BatchNorm; None: the example shows them."""
    has_task: bool = False
    """Whether a custom task calls the model, and so may use its weights in ways that `inputs` do not show."""
    skips_1d_and_3d_heads: bool = False
    """Whether Alrao passes over a Conv1d or Conv3d in its search for the output layer, as a stored run may have."""

    @property
    def example(self) -> "Example":
        """An example batch for the model; raises ValueError if none was given."""
        if self.inputs is None:
            raise MissingArgumentError(
                "it follows an example through the model; give one: prepare(..., example=inputs[:2])"
            )
        return self.inputs

    def is_pretrained(self, model: "nn.Module") -> bool:
        """Return whether the model is pretrained, so that new layers must preserve its function."""
        from structlearn.inspection.is_pretrained import looks_pretrained

        return looks_pretrained(model) if self.trained is None else self.trained

    def share(self, strength: float | None, share: float = 1.0) -> float:
        """Return `strength`, or if it is None, `share` / N for N training samples. A prior corresponds to 1 / N."""
        if strength is not None:
            return strength
        if self.samples is None:
            raise MissingArgumentError(
                "its strength depends on the number of training samples, which is not known; give "
                "prepare(..., samples=len(training_set)), or a strength"
            )
        return share / self.samples


class MissingArgumentError(ValueError):
    """A method needs an argument of `prepare` that was not given."""


class Method(MethodFacts):
    """Base class of training methods: the options, and the hooks that apply the method to a model.

    A subclass is decorated with :func:`~structlearn.methods.options.section`, declares its options as fields, and
    overrides one or more of the hooks below. :func:`structlearn.prepare` calls them in the right order, whatever the
    order of the methods. A hook raises ValueError to explain why the method cannot be applied to the model.

    The order is `convert`, `attach`, and with the optimizer `act`. A run keeps a step hook's `state_dict`
    in its checkpoints. The hook's `finalize` changes only ``run.export_model()``, not the result of a run.

    A method that looks like a hook, and that neither a training nor your own code calls, is an error. To prune, give
    `budget` a `criterion`, or subclass :class:`structlearn.CustomPruner`.
    """

    stream: ClassVar[Literal["pruning", "heads"]] = "pruning"
    """The random stream from which :meth:`convert` draws new weights, if the training has a seed."""
    first: ClassVar[bool] = False
    """Whether to apply the method before the others, because it draws weights that they modify."""
    last: ClassVar[bool] = False
    """Whether to apply the method after the others, because it wraps the whole model or uses their results."""

    def __init_subclass__(cls, *, is_base: bool = False) -> None:
        """Default `name` to the class name, unless `name` is a field, or the class is only a base for methods."""
        super().__init_subclass__()
        bases = [base for base in cls.__mro__ if base is not MethodFacts]
        is_option = any("name" in get_annotations(base, format=Format.FORWARDREF) for base in bases)
        if not (is_base or is_option or hasattr(cls, "name")):
            cls.name = cls.__name__

    @property
    def why_prepare(self) -> str:
        """What the method does that `structlearn.optimizer` cannot, as a predicate; empty if it works there."""
        reasons = {
            "changes the model's layers": type(self).convert is not Method.convert,
            "changes the loss": self.changes_loss or self.has_own_loss,
            "is steered by validation scores": self.needs_validation,
            "chooses its masks before the first batch": self.masks_weights,
            "has its average only in an export (auto keeps one in the model)": (
                self.averages_weights and not self.has_own_optimizer
            ),
        }
        return next((reason for reason, holds in reasons.items() if holds), "")

    def check_task(self, setting: Setting) -> None:
        """Raise ValueError if the method does not suit the task. Its hook calls this, as data may decide the task."""

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Return the model with the layers that the method needs; it may be modified in place."""
        return model

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer | None":
        """Return a regularizer that acts inside the model, or on the targets and the loss."""
        return None

    def act(self, model: "nn.Module", setting: Setting) -> "StepHook | None":
        """Return a step hook, which runs around each optimizer step. The model is on its final device."""
        return None

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "BasePruner | None":
        """Return the pruner of a built-in pruning method. Any other method that overrides this is refused."""
        return None


class LayerRegularizer(Method, is_base=True):
    """A regularizer with the option `layers`."""

    layers: tuple[str, ...] | None

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse a layer that is named twice."""
        for name, times in Counter(self.layers).items():
            if times > 1:
                yield "layers", f"{name} is named twice, and would count twice; name it once"


def overridden_share(method: Any) -> "Iterator[tuple[str, str]]":
    """Yield the option `share` if it was set together with `strength`, which overrides it (:meth:`Setting.share`)."""
    if method.strength is not None and method.share != DEFAULT_SHARE:
        strength = method.strength if isinstance(method.strength, str) else f"{method.strength:g}"
        yield (
            "share",
            (
                f"got {method.share:g} beside strength: {strength}, which overrides it; share is for a "
                f"strength that follows from the number of samples: leave one of them out"
            ),
        )


def unwrap_alrao(model: "nn.Module") -> "nn.Module":
    """Return the model without its Alrao wrapper, if any, so that its layers have their original names."""
    from structlearn.torch_utils.model_traits import model_traits

    return model_traits(model).model


def resolve_layer_names(layers: "Sequence[str] | None", model: "nn.Module") -> list[str] | None:
    """Translate layer names of the user's model to their names in `model`, which Alrao may have wrapped."""
    if layers is None:
        return None
    return [name if unwrap_alrao(model) is model else f"model.{name}" for name in layers]


def is_torch_sgd(optimizer: "Optimizer") -> bool:
    """Return whether an optimizer is torch's SGD, whose single step size proximal steps rely on."""
    from torch.optim import SGD

    return isinstance(optimizer, SGD)
