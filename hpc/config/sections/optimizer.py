"""The section ``optimizer``: the update rule and its options."""

from collections.abc import Iterator
from dataclasses import fields, replace
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import Field, JsonValue, Strict, Tag, model_validator

from structlearn import methods
from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.spellings import value_aliases
from structlearn.arguments.used_values import OFF, IfNull
from structlearn.hpc.config.sections.custom_code import IMPORT_PATH, CustomSection, collect_options
from structlearn.hpc.config.sections.named_unions import CUSTOM_TAG, name_discriminator
from structlearn.methods.facts import Context, MethodFacts, OptionProblems
from structlearn.methods.optimizer_method import nesterov_problems
from structlearn.methods.options import Count, Flag, Fraction, Natural, NonNegative, Positive, Text, section


@section
class ParamGroup:
    """Some of the model's parameters, with options or an optimizer of their own."""

    match: Text | Annotated[tuple[Text, ...], Field(min_length=1)] = "*"
    """Shell patterns, such as `head.*`, on the names in your model's `named_parameters()`. A module's name matches all
    its parameters. A pattern that matches nothing is an error."""
    ndim: Annotated[Natural | None, IfNull(reason="any number of dimensions matches")] = None
    """Take only the matching parameters with this many dimensions (2: matrices); null: all."""
    name: Annotated[
        Annotated[Text, Field(pattern=rf"^[\w-]+$|{IMPORT_PATH}")] | None,
        IfNull(reason="the group has no parameters, or its optimizer no such option"),
    ] = None
    """Another optimizer for these parameters, built in or `package.module:Class`. It has its own defaults, and takes
    neither `lr` nor `weight_decay` from the section. null: the section's optimizer."""
    lr: Annotated[NonNegative | None, IfNull(reason="the group has no parameters, or its optimizer no such option")] = (
        None
    )
    """Learning rate; null: the optimizer's."""
    weight_decay: Annotated[
        NonNegative | None, IfNull(reason="the group has no parameters, or its optimizer no such option")
    ] = None
    """Weight decay; null: the optimizer's."""
    decay: Annotated[
        Literal["all", "weights"] | None, IfNull(reason="the group has no parameters, or its optimizer no such option")
    ] = None
    """As `optimizer.decay`; null: that key's value."""
    options: dict[str, JsonValue] = Field(default_factory=dict)
    """Other options of the optimizer, such as `momentum`, or a flag that it reads from its groups, such as `use_muon`.
    They may also stand beside `match`."""

    @model_validator(mode="before")
    @classmethod
    def _collect_options(cls, given: Any) -> Any:
        return collect_options(cls, given)

    @property
    def patterns(self) -> tuple[str, ...]:
        """The patterns of ``match``."""
        return (self.match,) if isinstance(self.match, str) else self.match

    def optimizer_options(self) -> dict[str, Any]:
        """Return all options that are given for the optimizer."""
        return _given_options(self)


@section
class OptimizerSection(MethodFacts):
    """Keys common to all optimizers. The update rules are those of torch.optim."""

    weight_decay: NonNegative | Literal["auto"] = 0.0
    """Weight decay: this factor times the weight is added to the gradient. `auto` sets it from the validation loss, in
    the groups that have none of their own."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalizations."""
    clip_norm: Annotated[Positive | None, OFF] = None
    """Scale the gradient down to this 2-norm when it is longer, over all parameters together (with Alrao: all but those
    of the output layers); null: never."""
    clip_proximal: Flag = False
    """Shorten proximal steps by the factor of `clip_norm`, too; otherwise clipping strengthens the penalty relative to
    the loss. The default is true in a run that has both `clip_norm` and proximal steps."""
    groups: tuple[ParamGroup, ...] = ()
    """Parameters with options or an optimizer of their own, such as
    ``[{match: "*.branch", ndim: 2, name: "torch.optim:Muon", lr: 0.02}]`` for the matrices in the blocks of `gpt` or
    `llama`. A parameter is in the first group that matches it. Clipping and the schedule apply to all groups; the
    record's `lr` is that of the parameters in no group.
    Not with Alrao. With `auto` and `prodigy`, a group takes only `weight_decay` and `decay`; with `schedule_free`, no
    `name`. Proximal steps need one rate for all parameters. In `optimizer.param_groups`, the groups come after the
    parameters in no group."""
    layer_decay: Annotated[Annotated[float, Strict(), Field(gt=0, le=1)] | None, OFF] = None
    """Layer-wise decay (Bao 2022): each layer's learning rate is that of the layer above it times this factor, also in
    `groups`. In a model with repeated blocks, the layers are all modules before the blocks, each block, and all modules
    after them. Otherwise each module with a weight matrix or filters is a layer, with the normalization after it. That
    is so in the built-in `gpt` and `vit`, too, whose blocks lie within a single numbered module. The order is that in
    which the model registers its modules; if its forward pass has another, use `groups`. The record's `lr` is that of
    the top layer with parameters in no group. null: none. Not with Alrao or `prodigy`."""

    key = "optimizer"
    is_sgd: ClassVar[bool] = False
    """Whether it is torch's SGD, whose single step size proximal steps rely on."""
    has_one_rate: ClassVar[bool] = False
    """Whether all groups must have the same `lr`."""

    @property
    def needs_validation(self) -> bool:
        """Whether `weight_decay` is `auto`."""
        return self.weight_decay == "auto"

    @property
    def drops_heads(self) -> bool:
        """Whether copies of the output layer are removed during the run."""
        return False

    @property
    def takes_closure(self) -> bool:
        """Whether its `step` gets a function that computes the gradients again."""
        return False

    def weak_choices(self) -> Iterator[str]:
        """Yield a warning for each value that is known to train worse than the default."""
        yield from ()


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

    is_sgd = True
    can_shard = True
    depends_on_length = False

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse Nesterov's momentum without a momentum."""
        return nesterov_problems(self, context)


@section
class Adam(OptimizerSection):
    """Adam (torch.optim.Adam; AdamW where the decay is decoupled)."""

    name: Literal["adam"] = "adam"
    lr: NonNegative | None = 1e-3
    """Learning rate. null, the default beside `scala` and `scalp`: for scaled layers 0.01, falling to a tenth of that
    as the model's outputs rise from ten to 1,000."""
    betas: tuple[Fraction, Fraction] = defaults.ADAM_BETAS
    """Decay rates of the two running averages."""
    eps: Positive = defaults.ADAM_EPS
    """Small number added to the denominator of the step."""
    decoupled: Flag = False
    """Decay the weights directly instead of through the gradient (AdamW)."""

    can_shard = True
    depends_on_length = False


@section
class Adagrad(OptimizerSection):
    """Adagrad (torch.optim.Adagrad)."""

    name: Literal["adagrad"] = "adagrad"
    lr: NonNegative | None = 0.01
    """Learning rate. null, the default beside `scala` and `scalp`: for scaled layers 0.1, falling to a tenth of that
    as the model's outputs rise from ten to 1,000."""
    eps: Positive = 1e-10
    """Small number added to the denominator of the step."""

    can_shard = True
    depends_on_length = False


@section
class RmsProp(OptimizerSection):
    """RMSProp (torch.optim.RMSprop)."""

    name: Literal["rmsprop"] = "rmsprop"
    lr: NonNegative | None = 1e-3
    """Learning rate. null, the default beside `scala` and `scalp`: for scaled layers 0.01, falling to a tenth of that
    as the model's outputs rise from ten to 1,000."""
    alpha: Fraction = 0.99
    """Decay rate of the running average of squares."""
    momentum: Fraction = 0.0
    """Momentum."""
    eps: Positive = 1e-8
    """Small number added to the denominator of the step."""

    can_shard = True
    depends_on_length = False


@section
class PerUnit(OptimizerSection):
    """Keys common to both forms of Alrao, beside the method's own options.

    There is no ``lr``: the record's column ``lr`` is the schedule's factor on all rates. ``clip_norm`` applies to the
    model without its output layers.
    """

    weight_decay: NonNegative = 0.0
    """Weight decay: this factor times the weight is added to the gradient."""

    rates: Literal["shared", "per_rank"] = "shared"
    """shared: all ranks draw the same rates; per_rank: each rank draws its own. Synchronous ranks, as with sync,
    need shared rates."""
    drop_heads_after: Annotated[Count | None, OFF] = None
    """Number of epochs after which all copies of the output layer but the best are removed, which makes steps faster
    where there are many classes; null: mix all copies to the end."""
    posterior_every: Count | None = 100
    """Steps between two entries of the copies' posterior probabilities in the record's /alrao; null: only at the ends
    of epochs."""

    depends_on_length = False

    @property
    def differs_by_rank(self) -> bool:
        """Whether each rank draws its own rates."""
        return self.rates == "per_rank"

    @property
    def drops_heads(self) -> bool:
        """Whether `drop_heads_after` is given."""
        return self.drop_heads_after is not None

    def length_dependent_options(self, *, counts_steps: bool) -> Iterator[str]:
        """Yield `drop_heads_after` if it counts evaluations."""
        if self.drops_heads and counts_steps:
            yield "drop_heads_after"

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Refuse rates that differ between replicas."""
        if self.differs_by_rank and other.is_replicated:
            reason = f"gives each rank rates of its own, but {context.label(other)} keeps one network on all"
            yield "rates", f"per_rank {reason}; use shared, or another exchange"


@section
class Alrao(PerUnit, methods.alrao):
    """Alrao-SGD: stochastic gradient descent with a random learning rate for every unit (Wolinski 2020).

    The model predicts with a weighted average of several copies of its output layer. The record's /alrao holds their
    rates and weights; its `lr` is the schedule's factor on all rates. `structlearn.methods.alrao` lists the limits.
    """


@section
class AlraoAdam(PerUnit, methods.alrao_adam):
    """Alrao-Adam: Adam with a random learning rate for every unit. Less reliable than Alrao-SGD (Wolinski 2020)."""

    def weak_choices(self) -> Iterator[str]:
        """Warn of the published upper end of the rates, at which it trains worse (``tests/stress/defaults``)."""
        if self.lr_max >= defaults.ALRAO_LR_MAX:
            yield (
                f"optimizer.name: alrao-adam with lr_max: {self.lr_max:g} is less reliable than alrao, and mostly "
                f"less accurate; the default is {AlraoAdam().lr_max:g}"
            )


@section
class Auto(methods.auto, OptimizerSection):
    """Chooses its learning rate, needs no schedule or warm-up, and recovers from divergence.

    `structlearn.methods.auto` has the rule, and the notes of `schedule_free` apply. The run prints the rates at its
    first step. The record's `lr` holds the rate of the trained layers, or that of new biases if none is trained.

    Each layer is judged as trained or new by its weights. In a built-in model without `model.weights`, all layers are
    new. With `model.weights`, at least some count as trained, unless they come from a built-in model that has trained
    from scratch for fewer than 100 steps. The option `pretrained` replaces these decisions.

    - `lr` and `record.smoothness_every` are refused. So are proximal steps, by which a penalty with `proximal: true`
      shrinks the weights after each optimizer step.
    - In a run, a `schedule` multiplies the rates, and causes a warning. In your own loop, a scheduler is ignored.
    - Losses and weights are also checked after each epoch. A run that diverges after five recoveries ends as
      `diverged`.
    - `auto` rotates the gradient of a weight matrix, and recomputes these rotations from time to time. Under `sync`
      without compression, the ranks divide that work among themselves.
    - Under `sync`, all ranks share one rate. Under other exchanges, each has its own, and the run reports one rate.
      If one rank diverges, all return to the mean of their last good states (under `none`, each to its own).
    """

    rule: Annotated[Count, Field(le=5)] = 5
    """Do not give this key: it selects nothing. A run stores in it which version of `auto` it began with, so that the
    runs of earlier versions keep their ids, and tables keep them apart from those of new sweeps. The file of a run or
    sweep that began with it may keep it."""


@section
class ScheduleFree(methods.schedule_free, OptimizerSection):
    """Schedule-Free AdamW (Defazio et al. 2024), with the defaults of its authors: a learning rate, but no schedule.

    The run evaluates, selects and exports a running average of the weights. BatchNorm statistics are recomputed for it
    on 1,024 training samples.

    - `ema`, `swa` and ``exchange.momentum: reset`` are refused.
    - Local SGD and gossip also send each weight's distance from its average: twice the bytes, or three times with
      ``momentum: mix``.
    - Where ranks hold different models, the mean of their averages is evaluated, also under `easgd` and `downpour`.
      With another number of ranks, a run resumes from the mean of the workers.
    """


@section
class Prodigy(OptimizerSection):
    """Prodigy (Mishchenko and Defazio 2024), from the package `prodigyopt`: Adam that estimates its learning rate.

    Give it a `schedule`, such as `cosine`. The record's `lr` is the factor on the estimate, not the rate. Each step
    waits for the device. Except under `sync`, each rank has its own estimate.

    Its state holds the initial weights, and it has one rate for all parameters. So `layer_decay`,
    `exchange.momentum: reset` and gossip's `mix` are refused. A lottery ticket keeps the estimate from level to level.
    In your own loop, use `run.optimizer(prodigyopt.Prodigy)`.
    """

    name: Literal["prodigy"] = "prodigy"
    weight_decay: NonNegative = 0.0
    """Decoupled weight decay, as in AdamW."""
    lr: Positive = 1.0
    """Factor on the estimated learning rate."""
    betas: tuple[Fraction, Fraction] = defaults.ADAM_BETAS
    """Decay rates of the two running averages."""
    eps: Positive = defaults.ADAM_EPS
    """Small number added to the denominator of the step."""
    d0: Positive = 1e-6
    """The first estimate of the learning rate."""
    d_coef: Positive = 1.0
    """Factor inside the estimate; its authors advise changing this, not `lr`."""
    use_bias_correction: Flag = False
    """Use Adam's bias correction."""
    safeguard_warmup: Flag = False
    """Keep a warm-up from inflating the estimate."""

    can_reset = False
    chooses_lr = True
    has_one_rate = True
    depends_on_length = False


@section
class CustomOptimizer(CustomSection, OptimizerSection):
    """Any optimizer class or factory, such as `torch.optim:NAdam`. It is called with the parameters and all other keys.

    Options that are not given keep the defaults of the class. `closure`, `create_graph`, `decay`, `clip_norm`,
    `clip_proximal`, `groups` and `layer_decay` are the run's keys; put an option with such a name under `options`.

    A constructor gets the model, or the named parameters, if it asks for these. For a wrapper, give its first argument
    as a key that names the optimizer to wrap. If the optimizer has `train()` and `eval()`, the run evaluates, selects
    and exports the weights of `eval()`, with recomputed BatchNorm statistics; `ema` and `swa` are then refused. No
    custom optimizer works with `compute.shard`. The run also recognizes these kinds of optimizer:

    - One that takes the model makes its own groups, so `groups`, `layer_decay` and `decay: weights` are refused. Trying
      it needs memory for up to three copies of the model.
    - One that adapts its `lr` keeps that rate, and a schedule multiplies it by each change of its factor.
    - One that has no `lr` trains without a schedule, and the record's `lr` is NaN.
    - One that needs its `lr` as a tensor, or sparse gradients, gets these.
    - One with quantized state in a tensor subclass rules out pruning, masks and exchanges other than `sync`. One that
      updates only a flat copy of the weights rules out several ranks, pruning, masks, `ema` and `swa`.

    The global random generators are seeded for each step, alike on all ranks of `sync`. Draw from torch's: those of
    numpy and Python take up to a millisecond to seed, and make a step wait for the threads that read your data. If
    several ranks exchange gradients, the optimizer gets copies of them, which take as much memory as the weights.

    Before the first step, the run tries the optimizer on small stand-ins, and refuses it unless:

    - It updates the weights in `step`, and takes the same 11 steps after a checkpoint as without one. If its steps vary
      from call to call, as rounding may on a GPU, they need to agree only as well as two uninterrupted trials do.
    - With a schedule, `layer_decay`, or a pruning method that has a penalty: it has an `lr` in each group.
    - If units are removed: its state has the shape of the parameters, is flattened, or broadcasts to them, or its
      method `restructure(cut)` prunes it. And it does not undo a shift of the weights.
    - With ``exchange.momentum: reset``, or gossip with `mix`: it can restart from a state of zeros. This excludes NAdam
      and Rprop.
    - With lottery tickets: it can restart from an empty state, if need be with the first entries of its groups.

    That trial may leave changes in globals and class attributes, so keep no buffers there.

    `restructure(cut)` is called once the parameters, and each `self.state[p][key]` with their axes, are pruned. It
    prunes all other state, also a factor that has the shape of a square layer by chance, with
    `cut.kept_entries(cut.name_of[p], axis)` or `cut.select(name, tensor)`. Under pruning, masks or an exchange of
    weights, a copy of the weights, as in Lookahead, holds its difference from them between steps.

    A checkpoint holds the `state_dict()`, and the attributes of the optimizer, of those that it wraps, and of its
    parameters. structlearn pickles nothing, but an optimizer may unpickle bytes of its own, so resume a stranger's run
    only if you trust it.

    On a resume with another number of ranks, what `state_dict()["state"]` has in the shape of a parameter is averaged;
    other state is that of the last rank.

    A subclass of `structlearn.methods.optimizer_method.OptimizerMethod` is called with the options alone. It is not
    tried, but checked by the facts that it declares.
    """

    lr: Annotated[NonNegative | None, IfNull(reason="the class has no default for it")] = None
    """Learning rate; null: the default of the class."""
    weight_decay: Annotated[NonNegative | None, IfNull(reason="the class has no default for it")] = None  # type: ignore[assignment]
    """The option `weight_decay` of the class; null: its default."""
    closure: Flag = False
    """Call `step(closure)`, as SAM and LBFGS need. The gradients exist before the call. The closure computes them again
    at the present weights, and returns the loss. An option that names an optimizer class, such as
    ``base_optimizer: "torch.optim:SGD"``, is then passed as that class. A step waits for the device once, unless the
    optimizer changes a parameter in place before it calls the closure. Not with PowerSGD, or a group that has a
    `name`. If the constructor has a parameter `closure`, that gets the value, unless `options` gives it one.

    - Each call repeats all batches of the step, with the same random numbers, so those of `accumulate` stay on the
      device until the step ends. Only the first pass updates BatchNorm, and other state in buffers or in a
      `state_dict()`. A first call at unchanged weights costs no further pass.
    - Under `sync`, each call averages gradients and loss over the ranks, so SAM sends twice the bytes of SGD. Under an
      exchange of weights, it sends nothing.
    - Penalties, masks and `clip_norm` act on each call's gradients, so avoid clipping with a line search. The returned
      loss includes regularizers and built-in penalties. Under `float16`, a call that overflows is repeated at half the
      scale, but an overflow in the first pass skips the step.
    - The record and the callbacks see the first pass, and a callback may not change its gradients.
    - LBFGS rules out the removal of units, and ScaLP refuses state that it cannot rescale, such as SAM's copy of the
      weights in `davda54/sam`."""
    create_graph: Annotated[Flag | None, IfNull(reason="the optimizer steps without a graph")] = None
    """Give the gradients a graph, so that the optimizer can differentiate them, as AdaHessian and Sophia-H do. It gets
    the Hessian of the step's loss, over all batches of `accumulate` and all ranks of `sync`, without the terms of
    `penalties`. null: true if the optimizer fails its trial step without a graph, and passes with one. Not with
    `compute.compile`, or a group that has a `name`. If the constructor has a parameter `create_graph`, that gets the
    value, unless `options` gives it one."""

    depends_on_length = False  # only an OptimizerMethod is told the length, and the ranks look for that

    @property
    def takes_closure(self) -> bool:
        """The key `closure`."""
        return self.closure

    def optimizer_options(self) -> dict[str, Any]:
        """Return all options that are given for the optimizer."""
        return _given_options(self)


OptimizerConfig = Annotated[
    Annotated[Sgd, Tag("sgd")]
    | Annotated[Adam, Tag("adam")]
    | Annotated[Adagrad, Tag("adagrad")]
    | Annotated[RmsProp, Tag("rmsprop")]
    | Annotated[Auto, Tag("auto")]
    | Annotated[ScheduleFree, Tag("schedule_free")]
    | Annotated[Prodigy, Tag("prodigy")]
    | Annotated[Alrao, Tag("alrao")]
    | Annotated[AlraoAdam, Tag("alrao-adam")]
    | Annotated[CustomOptimizer, Tag(CUSTOM_TAG)],
    name_discriminator("sgd", custom=True),
]

_GROUP_OPTIMIZERS: Final[dict[str, type[Sgd | Adam | Adagrad | RmsProp]]] = {
    each.name: each for each in (Sgd, Adam, Adagrad, RmsProp)
}
_SECTION_KEYS: Final = {"name", *(field.name for field in fields(OptimizerSection))} - {"weight_decay"}
"""Keys that are not options of an update rule."""


def group_optimizer(config: OptimizerConfig, group: ParamGroup) -> OptimizerConfig:
    """Return the section that describes the update rule of a group.

    Raises:
        ValueError: the group's name or options are not valid. Only a rank can check the options of a custom optimizer.
    """
    options, name = group.optimizer_options(), group.name
    if name is not None and ":" in name:
        return CustomOptimizer(name=name, options=options)
    if name is None and isinstance(config, CustomOptimizer):
        return replace(config, groups=(), lr=None, weight_decay=None, options=config.optimizer_options() | options)
    if name is not None:
        alias = value_aliases("optimizer.name").get(name.lower())
        if (kind := _GROUP_OPTIMIZERS.get(alias.released if alias else name.lower())) is None:
            names = ", ".join([*_GROUP_OPTIMIZERS, *value_aliases("optimizer.name")])
            raise ValueError(f"name: got {name!r}; allowed: {names}, or package.module:Class, such as torch.optim:Muon")
        config = kind(**alias.implies) if alias else kind()
    allowed = [each.name for each in fields(config) if each.name not in {*_SECTION_KEYS, "decoupled"}]
    if unknown := sorted(options.keys() - set(allowed)):
        raise ValueError(f"unknown key {unknown[0]}; allowed: match, ndim, name, decay, {', '.join(allowed)}")
    return replace(config, groups=(), **options)


def custom_optimizers(config: OptimizerConfig) -> dict[str, CustomOptimizer]:
    """Return the optimizers that are named by their import path, by their dotted keys."""
    found = {"optimizer": config} if isinstance(config, CustomOptimizer) else {}
    for number, group in enumerate(config.groups):
        if group.name is not None and ":" in group.name:
            found[f"optimizer.groups.{number}"] = CustomOptimizer(name=group.name, options=group.optimizer_options())
    return found


def _given_options(given: ParamGroup | CustomOptimizer) -> dict[str, Any]:
    rates = {"lr": given.lr, "weight_decay": given.weight_decay}
    return {key: value for key, value in rates.items() if value is not None} | given.options
