"""What the options of a method declare about it, and what the rules in ``rules.py`` know beside that."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import ClassVar, Literal, NamedTuple

Task = Literal["classification", "regression", "sequence", "multilabel", "segmentation", "custom"]
OptionProblems = Iterator[tuple[str, str]]
"""Pairs of an option and a reason, as in :class:`Problem`."""


class LengthFacts:
    """Whether a part of a training lets runs of several lengths share their beginning. By default it does not."""

    depends_on_length: ClassVar[bool] = True
    """Whether its first steps may depend on the training's length, on its evaluations, or on timing."""

    def length_dependent_options(self, *, counts_steps: bool) -> Iterator[str]:
        """Yield each option whose value makes them depend on these, although `depends_on_length` is false.

        Args:
            counts_steps: Whether the length is given in steps or tokens, so that each evaluation ends an epoch.
        """
        yield from ()


class MethodFacts(LengthFacts):
    """The facts of a method, or of a run's optimizer or exchange. A subclass overrides those that differ."""

    name: str
    """Name of the method, by default that of its class."""
    key: ClassVar[str] = "regularizers"
    """The section of a run's configuration that accepts the method; empty if none does."""
    averages_weights: ClassVar[bool] = False
    """Whether an average of the weights is evaluated and exported, in place of the training weights."""
    has_own_optimizer: ClassVar[bool] = False
    """Whether it is an :class:`~structlearn.methods.optimizer_method.OptimizerMethod`."""
    has_own_loss: ClassVar[bool] = False
    """Whether it computes the task's loss itself, so that a custom one cannot be used."""
    changes_loss: ClassVar[bool] = False
    """Whether it adds a term to the loss, or changes the targets."""
    supports_groups: ClassVar[bool] = True
    """Whether the optimizer takes parameter groups."""
    can_reset: bool = True
    """Whether the optimizer's state may be set to zero during training."""
    chooses_lr: ClassVar[bool] = False
    """Whether the optimizer finds one learning rate for all parameters, on which `lr` is only a factor."""
    has_unit_rates: ClassVar[bool] = False
    """Whether the optimizer gives each unit a random learning rate, so that some are meant to diverge."""
    has_heads: ClassVar[bool] = False
    """Whether it replaces the output layer by several copies."""
    removes_units: ClassVar[bool] = False
    """Whether it is structured pruning."""
    masks_weights: ClassVar[bool] = False
    """Whether it holds single weights at zero."""
    has_teacher: ClassVar[bool] = False
    """Whether it learns from the model that its option `teacher` gives."""
    is_replicated: ClassVar[bool] = False
    """Whether the exchange leaves all ranks with the same model after every step."""
    can_shard: ClassVar[bool] = False
    """Whether it works on a model that FSDP2 has sharded."""
    penalizes_scales: ClassVar[bool] = False
    """Whether its penalty is on the scales of BatchNorms, and not on the weights of layers."""
    undecayed: ClassVar[str] = ""
    """Description of the method's parameters that must not have weight decay; empty if there are none."""
    decay_option: ClassVar[str] = ""
    """The option that replaces weight decay then, if there is one."""

    @property
    def python_name(self) -> str:
        """The method's name in a script."""
        return self.name

    @property
    def has_auto_strength(self) -> bool:
        """Whether the method's strength is `auto`."""
        return False

    @property
    def needs_validation(self) -> bool:
        """Whether the method is steered by validation scores."""
        return self.has_auto_strength

    @property
    def removes_vanished_units(self) -> bool:
        """Whether it removes a unit only once its penalty has brought the unit's weights close to zero."""
        return False

    @property
    def is_asynchronous(self) -> bool:
        """Whether the exchange sends messages between single ranks, which only MPI carries."""
        return False

    @property
    def adds_scaling(self) -> bool:
        """Whether it inserts scaling layers, which are designed for the learning rate 1."""
        return getattr(self, "scaling", None) is not None

    @property
    def declares_pretrained(self) -> bool | None:
        """Whether its options say that the model has trained layers; None if they say nothing."""
        return None

    @property
    def prefers_auto(self) -> bool:
        """Whether `auto` replaces SGD as the default optimizer of a new model, if the other methods allow it."""
        return False

    @property
    def penalized_layers(self) -> set[str] | None:
        """The layers to which its penalty is limited; None: all."""
        return None

    def options_for_layers(self, *, is_scaled: bool) -> dict[str, object]:
        """Return the values of the options whose defaults depend on whether the model has scaled layers."""
        return {}

    def options_for_barely_trained(self) -> dict[str, object]:
        """Return the options that change if the model's loaded weights have hardly been trained."""
        return {}

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the method takes proximal steps, given whether the optimizer is torch's SGD."""
        return False

    def own_problems(self, context: Context) -> OptionProblems:
        """Yield (option, reason) for each option that contradicts another one, or the context."""
        yield from ()

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Yield (option, reason) for each option that the facts of a method in the same training rule out."""
        yield from ()

    def overridden_options(self) -> OptionProblems:
        """Yield (option, reason) for each option that another option overrides. New trainings reject these.

        A pair of options that a release has accepted belongs in :meth:`unused_options`.
        """
        yield from ()

    def unused_options(self, trained: Callable[[], bool]) -> OptionProblems:
        """Yield (option, reason) for each option that was set but has no effect. These cause a warning.

        Args:
            trained: Returns whether the model is pretrained.
        """
        yield from ()


class Problem(NamedTuple):
    """A reason to refuse a training."""

    method: MethodFacts
    option: str
    """The option at fault; empty for several. With "name" it is the method, which is then the subject of `reason`."""
    reason: str
    """What was given, why that fails, and what to do."""


@dataclass
class OptimizerSummary(MethodFacts):
    """What the rules need to know of an optimizer, whether it is configured or built. None: not known yet."""

    name: str
    is_sgd: bool
    lr: float | None
    weight_decay: float | str | None
    can_reset: bool = True
    is_elementwise: bool = True
    """Whether new masks keep the tensors of its state, and only set them to zero."""

    key = "optimizer"


@dataclass(frozen=True)
class Context:
    """What is known of a training beside its methods; None: not known yet. It also spells what a message names.

    The spelling here is that of `prepare`. A configuration has a subclass, which writes dotted keys.
    """

    task: Task | None = None
    custom_loss: str = ""
    """The argument or key that gives a custom loss; empty if there is none."""
    ranks: int | None = None
    optimizer: OptimizerSummary | None = None
    sharded_by: str = ""
    """The function or key that shards the model; empty if each rank has all of it."""

    is_own_loop: ClassVar[bool] = True
    sgd: ClassVar[str] = "torch.optim.SGD"
    task_option: ClassVar[str] = "task"

    def label(self, method: MethodFacts) -> str:
        """Spell a method."""
        return method.python_name

    def option(self, method: MethodFacts, option: str) -> str:
        """Spell an option within a sentence."""
        return option

    def setting(self, method: MethodFacts, option: str, value: object) -> str:
        """Spell an option with a value."""
        return f"{option}={value!r}"

    def locate(self, method: MethodFacts, option: str) -> str:
        """Spell an option at the start of a message."""
        return f"{self.label(method)}: {option}" if option else self.label(method)

    def describe(self, problem: Problem) -> str:
        """Return the message for a problem."""
        if problem.option == "name":
            return f"{self.label(problem.method)} {problem.reason}"
        return f"{self.locate(problem.method, problem.option)}: {problem.reason}"
