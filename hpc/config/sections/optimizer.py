"""The section ``optimizer``: the update rule and its options."""

from typing import Annotated, Literal

from pydantic import Tag

from structlearn import method_defaults as defaults
from structlearn import methods
from structlearn.hpc.config.sections.named_unions import name_discriminator
from structlearn.methods.options import Count, Flag, Fraction, NonNegative, Positive, section


@section
class OptimizerSection:
    """Keys common to all optimizers. The update rules are those of torch.optim."""

    weight_decay: NonNegative = 0.0
    """Weight decay: this factor times the weight is added to the gradient."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalizations."""
    clip_norm: Positive | None = None
    """Scale the gradient down to this 2-norm when it is longer, over all parameters together (with Alrao: all but those
    of the output layers); null: never."""
    clip_proximal: Flag = False
    """Shorten proximal steps by the factor of `clip_norm`, too; otherwise clipping strengthens the penalty relative to
    the loss. The default is true in a run that has both `clip_norm` and proximal steps."""


@section
class Sgd(OptimizerSection):
    """Stochastic gradient descent with momentum (torch.optim.SGD)."""

    name: Literal["sgd"] = "sgd"
    lr: NonNegative = defaults.SGD_LR
    """Learning rate."""
    momentum: Fraction = defaults.SGD_MOMENTUM
    """Momentum."""
    nesterov: Flag = False
    """Use Nesterov's form of momentum."""


@section
class Adam(OptimizerSection):
    """Adam (torch.optim.Adam; AdamW where the decay is decoupled)."""

    name: Literal["adam"] = "adam"
    lr: NonNegative = 1e-3
    """Learning rate."""
    betas: tuple[Fraction, Fraction] = defaults.ADAM_BETAS
    """Decay rates of the two running averages."""
    eps: Positive = defaults.ADAM_EPS
    """Small number added to the denominator of the step."""
    decoupled: Flag = False
    """Decay the weights directly instead of through the gradient (AdamW)."""


@section
class Adagrad(OptimizerSection):
    """Adagrad (torch.optim.Adagrad)."""

    name: Literal["adagrad"] = "adagrad"
    lr: NonNegative = 0.01
    """Learning rate."""
    eps: Positive = 1e-10
    """Small number added to the denominator of the step."""


@section
class RmsProp(OptimizerSection):
    """RMSProp (torch.optim.RMSprop)."""

    name: Literal["rmsprop"] = "rmsprop"
    lr: NonNegative = 1e-3
    """Learning rate."""
    alpha: Fraction = 0.99
    """Decay rate of the running average of squares."""
    momentum: Fraction = 0.0
    """Momentum."""
    eps: Positive = 1e-8
    """Small number added to the denominator of the step."""


@section
class PerUnit(OptimizerSection):
    """Keys common to both forms of Alrao, beside the method's own options.

    There is no ``lr``: the record's column ``lr`` is the schedule's factor on all rates. ``clip_norm`` applies to the
    model without its output layers.
    """

    rates: Literal["shared", "per_rank"] = "shared"
    """shared: all ranks draw the same rates; per_rank: each rank draws its own. Synchronous ranks, as with sync,
    need shared rates."""
    drop_heads_after: Count | None = None
    """Number of epochs after which all copies of the output layer but the best are removed, which makes steps faster
    where there are many classes; null: mix all copies to the end."""
    posterior_every: Count | None = 100
    """Steps between two entries of the copies' posterior probabilities in the record's /alrao; null: only at the ends
    of epochs."""


@section
class Alrao(PerUnit, methods.alrao):
    """Alrao-SGD: stochastic gradient descent with a random learning rate for every unit."""


@section
class AlraoAdam(PerUnit, methods.alrao_adam):
    """Alrao-Adam: Adam with a random learning rate for every unit. Less reliable than Alrao-SGD (Wolinski 2020)."""


OptimizerConfig = Annotated[
    Annotated[Sgd, Tag("sgd")]
    | Annotated[Adam, Tag("adam")]
    | Annotated[Adagrad, Tag("adagrad")]
    | Annotated[RmsProp, Tag("rmsprop")]
    | Annotated[Alrao, Tag("alrao")]
    | Annotated[AlraoAdam, Tag("alrao-adam")],
    name_discriminator("sgd"),
]
