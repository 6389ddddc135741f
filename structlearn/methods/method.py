"""The interface of methods: what each may do to a network, and around the steps of its training."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.acting import Acting
    from structlearn.pruning import Pruner
    from structlearn.regularizers import Regularizer
    from structlearn.sparse.scores import Batches
    from structlearn.structure import Example, Structure

Task = Literal["classification", "regression", "sequence"]
DEFAULT_SHARE: Final = 0.1
"""Strength of a penalty as a share of that of a prior."""


@dataclass(frozen=True)
class Setting:
    """Facts about a training that methods may need."""

    task: Task = "classification"
    """Kind of problem that the network is trained for."""
    samples: int | None = None
    """Number of answers in the training samples: one for each sample, in sequences one for each place."""
    inputs: "Example | None" = None
    """A batch that the network can be called with, or None where nobody has given one."""
    trained: bool | None = None
    """Whether the network was trained before, and must keep what it has learnt; None: its weights show it."""
    deviation: "Tensor | None" = None
    """Standard deviation by which the targets of a regression were divided; None: they are in their own units."""
    batches: "Batches | None" = None
    """Pairs of training inputs and targets that can be read again and again, or None where nobody has given any."""

    @property
    def example(self) -> "Example":
        """A batch that the network can be called with; raises ValueError where there is none."""
        if self.inputs is None:
            raise MissingError("it follows an example through the network; give one: prepare(..., example=inputs[:2])")
        return self.inputs

    def keeps(self, model: "nn.Module") -> bool:
        """Return whether a network was trained before, so that new layers must keep its function."""
        from structlearn.learnt import has_learnt

        return has_learnt(model) if self.trained is None else self.trained

    def share(self, strength: float | None, share: float = 1.0) -> float:
        """Return a strength; None stands for a share over the number of training samples, which is 1 for a prior."""
        if strength is not None:
            return strength
        if self.samples is None:
            raise MissingError(
                "its strength depends on the number of training samples, which is not known; give "
                "prepare(..., samples=len(training_set)), or a strength"
            )
        return share / self.samples


class MissingError(ValueError):
    """A method needs something that was not given."""


class Method:
    """A training method: its options, and what it does to a network. A new one is one file.

    The class is made a :func:`~structlearn.methods.options.section`, whose fields are the options, and overrides one or
    more of the functions below. :func:`structlearn.prepare` calls them in the right order, whatever the order of the
    methods. A ValueError in them says why the method does not suit the network.
    """

    name: str
    """Name of the method, by default that of its class."""
    key: ClassVar[str] = "regularizers"
    """Section of a run's configuration that takes the method; empty: none does."""
    stream: ClassVar[Literal["pruning", "heads"]] = "pruning"
    """Stream of random numbers from which :meth:`convert` draws new weights, where the training has a seed."""
    first: ClassVar[bool] = False
    """Whether the method comes before the others: it draws weights that others change."""
    last: ClassVar[bool] = False
    """Whether the method comes after the others: it wraps the whole network, or acts on what others have made."""

    undecayed: ClassVar[str] = ""
    """Parameters of the method that weight decay must not shrink; empty: it has none."""

    def __init_subclass__(cls) -> None:
        """Name the class, unless its name is an option."""
        super().__init_subclass__()
        option = any("name" in vars(each).get("__annotations__", {}) for each in cls.__mro__ if each is not Method)
        if not option and not hasattr(cls, "name"):
            cls.name = cls.__name__

    def overridden_options(self) -> "Iterator[tuple[str, str]]":
        """Yield (option, reason) for each option whose value another option overrides. New trainings refuse them."""
        yield from ()

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield (option, reason) for each option that was changed and has nothing to act on. They cause a warning.

        Args:
            trained: Returns whether the network was trained before.
        """
        yield from ()

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Return the network with layers that the method needs; it may be changed in place."""
        return model

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer | None":
        """Return a regulariser that acts inside the network, or on the targets and the loss."""
        return None

    def act(self, model: "nn.Module", setting: Setting) -> "Acting | None":
        """Return what acts around each step of the optimiser. The network is on its device."""
        return None

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "Pruner | None":
        """Return what removes units of the network."""
        return None


def share_beside_strength(method: Any) -> "Iterator[tuple[str, str]]":
    """Yield the option `share` of a method if it was changed beside a `strength`: see :meth:`Setting.share`."""
    if method.strength is not None and method.share != DEFAULT_SHARE:
        yield (
            "share",
            (
                f"got {method.share:g} beside strength: {method.strength:g}, which overrides it; share is for a "
                f"strength that follows from the number of samples: leave one of them out"
            ),
        )


def inner(model: "nn.Module") -> "nn.Module":
    """Return the network itself, whose layers have the names that it was given with, without Alrao around it."""
    from structlearn.alrao import Alrao

    return model.model if isinstance(model, Alrao) else model


def present(layers: "Sequence[str] | None", model: "nn.Module") -> list[str] | None:
    """Return the present names of layers that are named as in the network that was given."""
    if layers is None:
        return None
    return [name if inner(model) is model else f"model.{name}" for name in layers]


def sgd(optimizer: "Optimizer") -> bool:
    """Return whether an optimiser takes steps of one length, for which proximal steps are defined."""
    from torch.optim import SGD

    return isinstance(optimizer, SGD)
