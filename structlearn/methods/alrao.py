"""The `alrao` and `alrao_adam` methods: a random learning rate for every unit, so that none needs tuning."""

from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from pydantic import Field, Strict, model_validator
from pydantic_core import ArgsKwargs

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.used_values import IfNull
from structlearn.methods.facts import Context, OptionProblems
from structlearn.methods.method import Setting
from structlearn.methods.optimizer_method import OptimizerMethod, nesterov_problems
from structlearn.methods.options import Count, Flag, Fraction, NonNegative, Positive, Text, section
from structlearn.methods.task_kinds import refuse_tasks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from torch import nn

    from structlearn.alrao import PerUnit

MaxRate = Annotated[float, Strict(), Field(gt=0, le=defaults.ALRAO_LR_LIMIT)]
WIDE_ADAM_INTERVAL: Final = {"lr_min": defaults.ALRAO_LR_MIN, "lr_max": 0.1}
"""The other end of Alrao-Adam's interval, where only one is given."""


@section
class AllRates(OptimizerMethod):
    """Options common to both forms of Alrao: a random learning rate for every unit, and several output layers (heads).

    The optimizer's ``lr`` is a factor on all rates.
    """

    lr_min: Annotated[Positive | None, IfNull(rule="1e-5, or 0.01 with scaled layers")] = None
    """Lower end of the interval from which each unit's learning rate is drawn, log-uniformly. null: 1e-5, or 0.01 for
    a model with scaled layers and the default `lr_max`."""
    lr_max: MaxRate = defaults.ALRAO_LR_MAX
    """Upper end of the interval."""
    heads: Count = defaults.ALRAO_HEADS
    """Number of copies of the output layer. Their rates go from `lr_min` to `lr_max`, evenly spaced on a log scale; a
    single copy has the geometric mean of both. `clip_units` caps these rates. In a step, each copy takes at least five
    times the memory of the batch's logits in float32. If the device has less, a warning says so before they are
    computed.
    """
    head: Text | None = None
    """Name of the output layer within the model; null: found automatically."""
    theta: Annotated[float, Strict(), Field(gt=0, lt=1)] = defaults.ALRAO_THETA
    """Prior probability that, after a change of the best copy of the output layer, one more change comes."""
    per: Literal["batch", "example"] = defaults.ALRAO_PER
    """Observations by which the copies of the output layer are weighted. batch: one for each mini-batch, the mean of
    its log-likelihoods; example: one for each example, which reacts about as many times faster as a mini-batch has
    examples."""
    frozen: Fraction = 0.0
    """Probability that a unit has the rate 0, and so keeps its initial weights."""
    weight_decay: NonNegative = 0.0
    """Weight decay: this factor times the weight is added to the gradient."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalizations."""

    clip_units: Positive | None = 1.0
    """Longest step of the n weights of one output, such as a neuron, a gate or a logit: this fraction of their 2-norm
    (at least 1), divided by sqrt(n). It keeps units with too high a rate from diverging; null: no limit, as in Wolinski
    2020. It works by a cap on the rates of each layer, and one more for all heads together, which is log10(C) times as
    high for C > 10 classes. So the drawn and recorded rates are upper limits, and all heads above the cap step at the
    same rate. To study which rates work, give null.
    """
    rescue: Flag = True
    """When the loss explodes, discard the step's gradients, and set the units that have grown most to zero for good.
    With C classes, that is a loss which is not finite, or reaches both 4 (1 + log C) and twice the first loss; it is
    reported as that bound. false: train on, as in Wolinski 2020, so that the run can diverge. A copy of the output
    layer that overflows leaves the mixture in either case."""

    has_own_loss = True
    has_unit_rates = True
    has_heads = True
    supports_groups = False
    stream = "heads"
    last = True  # it wraps the whole model

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield the options that weight the heads, if there is only one head."""
        for option in ("theta", "per") if self.heads == 1 else ():
            if getattr(self, option) != getattr(AllRates, option):
                yield option, "it has no effect with heads: 1, where no copies are weighted; leave it out"

    def lowest_rate(self, *, is_scaled: bool) -> float:
        """Return `lr_min`, or its default for a model with or without scaled layers."""
        if self.lr_min is not None:
            return self.lr_min
        if is_scaled and self.lr_max == defaults.ALRAO_LR_MAX:
            return defaults.SCALED_ALRAO_LR_MIN
        return defaults.ALRAO_LR_MIN

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse an empty interval of learning rates."""
        lower = self.lowest_rate(is_scaled=False)
        if lower > self.lr_max:
            upper = context.setting(self, "lr_max", self.lr_max)
            yield "lr_min", f"got {lower:g}, above {upper}; rates are drawn from the interval between them"

    def check_task(self, setting: Setting) -> None:
        """Refuse a task whose likelihood the heads cannot mix."""
        refuse_tasks(setting, "it mixes the likelihoods of one class or of real numbers", "multilabel", "custom")

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Wrap the model in Alrao, which has one copy of the output layer for each of several learning rates."""
        from torch import nn

        from structlearn.alrao import Alrao
        from structlearn.inspection.fx_graph import last_layer

        self.check_task(setting)
        head = self.head
        if head is None and setting.skips_1d_and_3d_heads:
            head = last_layer(model, (nn.Linear, nn.Conv2d))
        wrapped = Alrao(
            model, task="regression" if setting.task == "regression" else "classification", heads=self.heads,
            head=head, theta=self.theta, per=self.per, same=setting.is_pretrained(model), rescue=self.rescue,
        )  # fmt: skip
        wrapped.has_classes_last = setting.task == "sequence"
        return wrapped

    def optimizer(self, model: "nn.Module", seed: int) -> "PerUnit":  # type: ignore[override]
        """Return the optimizer, with per-unit learning rates drawn from `seed`."""
        raise NotImplementedError

    def build(self, model: "nn.Module", groups: "Iterable[Any]", seed: int | None, rank: int = 0) -> "PerUnit":
        """Return the optimizer, which finds the units in the model."""
        import torch

        from structlearn.torch_utils.seeding import seed_for

        if seed is None:
            return self.optimizer(model, int(torch.randint(2**62, (), device="cpu")))
        return self.optimizer(model, seed_for(seed, "rates", rank) if self.differs_by_rank else seed_for(seed, "rates"))

    @property
    def differs_by_rank(self) -> bool:
        """Whether each rank draws its own rates, which only a run offers."""
        return False

    def _optimizer_options(self, model: "nn.Module", seed: int) -> dict[str, Any]:
        from structlearn.scala.default_rates import has_scaled_layers

        names = ("lr_max", "frozen", "weight_decay", "decay", "clip_units")
        lr_min = self.lowest_rate(is_scaled=has_scaled_layers(model))
        return {"seed": seed, "lr_min": lr_min, **{name: getattr(self, name) for name in names}}


@section
class alrao(AllRates):
    """Alrao-SGD: stochastic gradient descent with a random learning rate for every unit (Wolinski 2020).

    The model gets several copies of its output layer (heads), each with another rate. It predicts with their average,
    weighted by how well each has predicted so far. In training mode, `run.model(x)` returns the outputs of all heads,
    for `run.loss`. With thousands of classes the heads are most of the model: `run.drop_heads()` keeps only the best. A
    unit whose weights explode is given up, and the others continue, unless `rescue` is off. Under `clip_units`, a
    table of positions learns slowly if it is a bare parameter, so make it an ``nn.Embedding``.

    A tied output layer is untied, with a warning. In a model that was not tied, GPT-2's ``Conv1D`` has a rate for each
    input, not for each output. The output layer is a linear one, or a convolution of any dimension with kernel size 1.
    Not for multi-label or custom tasks: the heads are weighted by likelihoods, which a task's loss does not give.
    """

    name: Literal["alrao"] = "alrao"
    momentum: Fraction = 0.0
    """Momentum."""
    nesterov: Flag = False
    """Use Nesterov's form of momentum."""

    def optimizer(self, model: "nn.Module", seed: int) -> "PerUnit":  # type: ignore[override]
        """Return the optimizer, with per-unit learning rates drawn from `seed`."""
        from structlearn.alrao import SGD

        return SGD(model, momentum=self.momentum, nesterov=self.nesterov, **self._optimizer_options(model, seed))

    def options_for_layers(self, *, is_scaled: bool) -> dict[str, object]:
        """Return the lowest rate."""
        return {"lr_min": self.lowest_rate(is_scaled=is_scaled)}

    def own_problems(self, context: Context) -> OptionProblems:
        """Also refuse Nesterov's momentum without a momentum."""
        yield from super().own_problems(context)
        yield from nesterov_problems(self, context)


@section
class alrao_adam(AllRates):
    """Alrao-Adam: Adam with a random learning rate for every unit (Wolinski 2020). Otherwise as `alrao`.

    It is less reliable with the published rates, which go up to 1, so the default interval is narrower.
    """

    name: Literal["alrao-adam"] = "alrao-adam"
    lr_min: Positive = 1e-3
    """Lower end of the interval from which each unit's learning rate is drawn, log-uniformly. If only `lr_max` is
    given, it is 1e-5."""
    lr_max: MaxRate = 1e-2
    """Upper end of the interval. Adam's steps are about as long as the rate, however small the gradient is, so it is
    lower than for Alrao-SGD. If only `lr_min` is given, it is 0.1, or 10 for an `lr_min` of 0.1 or more."""
    clip_units: Positive | None = 0.3
    """As for ``alrao``. Unless it is null, the rates of units and heads are upper limits."""
    betas: tuple[Fraction, Fraction] = defaults.ADAM_BETAS
    """Decay rates of the two running averages."""
    eps: Positive = defaults.ADAM_EPS
    """Small number added to the denominator of the step."""

    @model_validator(mode="before")
    @classmethod
    def _widen_beside_one_end(cls, values: Any) -> Any:
        """Complete an interval of which one end is given. That end may well lie outside the narrow default one."""
        given = values.kwargs if isinstance(values, ArgsKwargs) else values
        if not isinstance(given, dict) or not given.keys() & WIDE_ADAM_INTERVAL.keys():
            return values
        completed = WIDE_ADAM_INTERVAL | given
        lower = completed["lr_min"]
        if "lr_max" not in given and isinstance(lower, int | float) and lower >= completed["lr_max"]:
            completed["lr_max"] = defaults.ALRAO_LR_MAX
        return ArgsKwargs(values.args, completed) if isinstance(values, ArgsKwargs) else completed

    def optimizer(self, model: "nn.Module", seed: int) -> "PerUnit":  # type: ignore[override]
        """Return the optimizer, with per-unit learning rates drawn from `seed`."""
        from structlearn.alrao import Adam

        return Adam(model, betas=self.betas, eps=self.eps, **self._optimizer_options(model, seed))
