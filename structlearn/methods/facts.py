"""What the options of a method declare about it, so that other code need not know its class."""

from typing import ClassVar


class MethodFacts:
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
    supports_groups: ClassVar[bool] = True
    """Of an optimizer: whether it takes parameter groups."""
    can_reset: ClassVar[bool] = True
    """Of an optimizer: whether its state may be set to zero during training."""
    chooses_lr: ClassVar[bool] = False
    """Of an optimizer: whether it finds one learning rate for all parameters, on which `lr` is only a factor."""
    has_lr_per_unit: ClassVar[bool] = False
    """Of an optimizer: whether each unit has a random learning rate, so that some are meant to diverge."""
    undecayed: ClassVar[str] = ""
    """Description of the method's parameters that must not have weight decay; empty if there are none."""

    @property
    def has_auto_strength(self) -> bool:
        """Whether the method's strength is `auto`."""
        return False

    @property
    def needs_validation(self) -> bool:
        """Whether the method is steered by validation scores."""
        return self.has_auto_strength

    @property
    def is_asynchronous(self) -> bool:
        """Of an exchange: whether it sends messages between single ranks, which only MPI carries."""
        return False
