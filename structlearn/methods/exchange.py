"""`local_sgd`, `gossip` and `async_mean`: ranks train their own copies of a model, and exchange weights."""

import json
import logging
from collections.abc import Callable, Mapping
from typing import Annotated, Any, ClassVar, Literal, Protocol, runtime_checkable

from pydantic import Field, Strict, model_validator
from pydantic_core import ArgsKwargs

from structlearn.arguments.used_values import IfNull
from structlearn.methods.facts import Context, MethodFacts, OptionProblems
from structlearn.methods.method import Method
from structlearn.methods.options import Count, PathText, Positive, section

Compression = Literal["none", "bf16", "int8", "sign"]
Correction = Annotated[Annotated[bool, Strict()] | None, IfNull(rule="on if the ranks' data differ")]


def _has_outer_step(given: Mapping[str, Any]) -> bool:
    return bool(given.get("outer_lr", 1) != 1 or given.get("outer_momentum"))


class ExchangeOptions(MethodFacts):
    """Base class of the options of all exchanges, also of those that only a run offers."""

    key = "exchange"
    survives_rank_loss: ClassVar[bool] = False
    """Whether the other ranks can continue when one dies. Its strategy then has `state_after_rank_loss`."""

    @property
    def strategy_module(self) -> str:
        """The module in :mod:`structlearn.hpc.exchange` whose `build_strategy` implements these options."""
        return self.name

    @property
    def python_name(self) -> str:
        """The name of its class. `name` is its released key in a configuration, which may differ."""
        return type(self).__name__

    @property
    def corrects_skew(self) -> bool:
        """Whether it corrects the gradients if the ranks' data differ."""
        return False

    @property
    def has_dedicated_server(self) -> bool:
        """Whether rank 0 is a parameter server that does not train."""
        return False


class AsynchronousOptions(ExchangeOptions):
    """The options that every exchange declares whose ranks do not wait for each other."""

    consensus_every: int | None
    progress: Literal["thread", "inline"]

    @property
    def is_asynchronous(self) -> bool:
        """Whether it sends messages between single ranks."""
        return True


class ExchangeMethod(ExchangeOptions, Method):
    """Base class of the methods by which ranks share their weights. :mod:`structlearn.hpc.exchange` implements them.

    A subclass may declare `momentum`, `compress` and `correction` as options.
    """

    momentum: Literal["keep", "mix", "reset"] = "keep"
    compress: Compression | Literal["int4"] = "none"
    correction: bool | None = None
    with_compression: ClassVar[dict[str, tuple[object, ...]]] = {"momentum": ("keep",)}
    """The options that `compress` restricts, with the values that it allows."""
    frequency_options: ClassVar[tuple[str, ...]] = ()
    """The options that say how often weights are sent. If the first is 1, that is after every step."""
    without_compression: ClassVar[str] = ""
    """The algorithm that `compress: none` selects, in words."""

    @model_validator(mode="before")
    @classmethod
    def _complete_without_frequency(cls, values: Any) -> Any:
        """Send signs after every step, unless a frequency is given.

        For the same bytes, frequent coarse messages keep the ranks closer together than rare exact ones, and so train
        better.
        """
        given = (values.kwargs or {}) if isinstance(values, ArgsKwargs) else values
        if not isinstance(given, dict) or not cls.frequency_options:
            return values
        if isinstance(values, ArgsKwargs):  # a call in Python; a configuration warns by its own keys
            warning = cls.algorithm_warning(given, lambda option, value: f"{option}={json.dumps(value, default=str)}")
            if warning:
                logging.getLogger("structlearn").warning("%s: %s", cls.__name__, warning)
        if given.keys() & cls.frequency_options or _has_outer_step(given):  # no experiment supports a default for that
            return values
        completed = given | {cls.frequency_options[0]: 1}
        if not cls._options_against_compression(given):
            completed.setdefault("compress", "sign")
        return ArgsKwargs(values.args, completed) if isinstance(values, ArgsKwargs) else completed

    @classmethod
    def _options_against_compression(cls, given: Mapping[str, Any]) -> list[str]:
        """Return the given options whose values `compress` does not allow."""
        restricted = cls.with_compression.items()
        return [option for option, allowed in restricted if option in given and given[option] not in allowed]

    @classmethod
    def algorithm_warning(cls, given: Mapping[str, Any], spell: Callable[[str, Any], str]) -> str:
        """Return a warning if options turn off the compression that the name alone has; otherwise nothing.

        Args:
            given: the options that the user has given.
            spell: returns an option with a value, as the user would write it.
        """
        frequencies = [option for option in cls.frequency_options if given.get(option) is not None]
        against = cls._options_against_compression(given)
        if not cls.frequency_options or "compress" in given or not (frequencies or against):
            return ""
        # Without the values of frequencies, a sweep over them warns once.
        causes = [*frequencies, *(spell(option, given[option]) for option in against)]
        remedies = [" or ".join(spell(option, value) for value in cls.with_compression[option]) for option in against]
        if frequencies:
            remedies.append(spell("compress", "sign"))
        return (
            f"giving {' and '.join(causes)} also turns compression off, and so selects another algorithm: "
            f"{cls.without_compression}. To keep the default one, which sends one bit for each weight, write "
            f"{', and '.join(remedies)}; to confirm, write {spell('compress', 'none')}"
        )

    @property
    def has_anchor(self) -> bool:
        """Whether the ranks hold shared weights, against which they measure their changes."""
        return self.compress != "none"

    @property
    def mixes_only_training_weights(self) -> bool:
        """Whether it changes the weights, but leaves alone an average of them that the optimizer holds."""
        return self.compress != "none"

    @property
    def corrects_skew(self) -> bool:
        """Whether it corrects the gradients if the ranks' data differ. The published algorithms do not."""
        return self.compress != "none" and self.correction is not False

    @property
    def period(self) -> int:
        """About how many steps lie between two exchanges of the weights."""
        return 1

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse the options that have no meaning with `compress`, or without it."""
        if self.correction and self.compress == "none":
            compress = context.setting(self, "compress", "sign")
            yield "correction", f"only the compressed exchanges have it; give {compress}, or leave it out"
        for option, allowed in self.with_compression.items():
            value = getattr(self, option)
            if self.compress != "none" and value not in allowed:
                compress, values = context.setting(self, "compress", self.compress), " or ".join(map(str, allowed))
                yield option, f"got {value}, but {compress} works only with {values}; leave one of the two out"

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Refuse to discard an optimizer's essential state, or to move masked weights."""
        if self.momentum == "reset" and not other.can_reset:
            lost = "the average of the weights" if other.averages_weights else "more than running averages"
            yield "momentum", f"reset would discard {lost}, which {context.label(other)} keeps in its state; take keep"
        if self.compress == "sign" and other.masks_weights:
            yield "compress", f"sign would move the weights that {other.name} holds at zero; use int8"


@runtime_checkable
class UserExchange(Protocol):
    """A :class:`structlearn.CustomExchange`. It is no `Method`, so that its author is free to use a method's names."""

    def _as_method(self) -> ExchangeMethod: ...


def as_method(argument: Any) -> Any:
    """Return the method that stands for a user's exchange, and any other argument as it is."""
    if isinstance(argument, UserExchange) and not isinstance(argument, type):
        return argument._as_method()  # noqa: SLF001  not a call for users
    return argument


@section
class local_sgd(ExchangeMethod):
    """Local SGD: average the weights over all ranks every ``tau`` steps, or at a ``rate`` (Blot 2018, algorithm 2).

    Without `compress`, the weights are averaged in parts of 256 MiB. With it:

    - Ranks average the changes of their trained weights while the next steps run. What compression leaves out stays in
      a residual and is sent later. A rank sends less than twice its compressed weights, on any number of ranks.
    - Results do not depend on timing, and a resumed run is bit-identical.
    - Buffers, such as BatchNorm statistics, are averaged only for evaluation. The optimizer's state stays local. Do not
      unfreeze a weight during training.
    - Residuals are pruned and checkpointed. A resume on another number of ranks adds their mean to the weights. A
      resume without compression drops them, which loses about one round of progress.
    - `sign` would move pruned weights, so it is refused with `sparsity`.
    - Beside `scalp`, `norm`, `bn_lasso` and the rule `threshold` of `shrinknets`, the error of `sign` stays in each
      rank's own weights. The consensus is then free of it, so the weights of unused units can vanish there.
    - It needs 10 bytes per weight on the device, 4 more with `outer_momentum`, and up to three messages. Without NCCL,
      two messages are pinned in host memory. On a GPU, encoding takes about 0.3 bytes per weight, or up
      to 0.2 GB if that is more.

    Evaluation keeps one more copy of the model, to restore the rank's own weights.
    """

    name: Literal["persyn"] = "persyn"
    tau: Annotated[Count | None, IfNull(reason="rate says how often")] = None
    """Steps between two averagings; give this or `rate`. If both are left out, it is 1, and `compress` defaults to
    `sign` where the other options allow that. An outer step has no default.
    """
    rate: Annotated[Annotated[float, Strict(), Field(gt=0, le=1)] | None, IfNull(reason="tau says how often")] = None
    """Fraction of the steps after which weights are averaged, evenly spread: 0.4 is after steps 3, 5, 8, 10, ..."""
    momentum: Literal["keep", "mix", "reset"] = "keep"
    """What happens to the optimizer's running averages. keep: each rank keeps its own; mix: they are averaged with the
    weights; reset: they restart from zero.
    """
    consensus_every: Count | None = 100
    """Steps between two estimates of the distance between the ranks' models; null: never. In a configuration, prefer
    `record.consensus_every`, which holds for all exchanges.
    """
    compress: Compression = "none"
    """Send the changes of the trained weights in 16, 8 or 1 bit each, with error feedback. `sign` adds a scale for
    every 256 weights. Messages are padded to equally many such blocks for each rank, which matters for a tiny model.
    """
    delay: Annotated[Annotated[int, Strict(), Field(ge=0)] | None, IfNull(reason="it is for compressed messages")] = (
        None
    )
    """With `compress`, the steps that a rank takes before it waits for the mean, at most until the next averaging. A
    shorter delay learns faster per step, and 0 waits at once. null: until the next averaging, or 1 with an outer step.
    """
    outer_lr: Positive = 1.0
    """Learning rate of the outer step, which applies the ranks' mean change. DiLoCo (Douillard et al. 2023) has 0.7."""
    outer_momentum: Annotated[float, Strict(), Field(ge=0, lt=1)] = 0.0
    """Nesterov momentum of the outer step. DiLoCo has 0.9, with a `tau` in the hundreds. It is off by default, because
    a small GPT learned less with it; its source studies far larger models.
    """
    correction: Correction = None
    """With `compress`, whether each rank's gradient is corrected for data that differ between the ranks. null: in a
    run, with a `data.partition` other than `random`; in your loop, once the gradients show a skew; never with an outer
    step. A run corrects before it clips, and your loop in `optimizer.step()`, so after a clipping of your own.
    """

    frequency_options = ("tau", "rate")
    without_compression = "uncompressed local SGD, whose ranks wait for each average"
    can_shard = True
    depends_on_length = False

    @property
    def strategy_module(self) -> str:
        """The module that implements these options."""
        return "local_sgd" if self.compress == "none" else "compressed.local_sgd"

    @property
    def delay_steps(self) -> int | None:
        """The option `delay`, or its default; None: until the next averaging."""
        return 1 if self.delay is None and self.has_outer_step else self.delay

    @property
    def has_outer_step(self) -> bool:
        """Whether the ranks do more than average their weights."""
        return self.outer_lr != 1 or self.outer_momentum != 0

    @property
    def has_anchor(self) -> bool:
        """Whether changes are compressed, or applied by an outer step."""
        return super().has_anchor or self.has_outer_step

    @property
    def corrects_skew(self) -> bool:
        """Whether it corrects the gradients if the ranks' data differ. DiLoCo stays as published, unless asked."""
        return super().corrects_skew and (bool(self.correction) or not self.has_outer_step)

    @property
    def period(self) -> int:
        """About how many steps lie between two averagings."""
        return self.tau or round(1 / (self.rate or 1))

    def own_problems(self, context: Context) -> OptionProblems:
        """Also require exactly one of `tau` and `rate`, and `compress` for a `delay`."""
        yield from super().own_problems(context)
        if self.tau is None and self.rate is None:
            advice = "give the steps between two averagings, or the fraction of the steps after which there is one"
            yield "tau", f"missing; {context.label(self)} needs it, or {context.option(self, 'rate')}: {advice}"
        if self.tau is not None and self.rate is not None:
            tau = context.setting(self, "tau", self.tau)
            yield "rate", f"got {self.rate:g}, beside {tau}; both say how often weights are averaged: leave one out"
        if self.delay is not None and self.compress == "none":
            compress = context.option(self, "compress")
            yield "delay", f"got {self.delay}, but only {compress} overlaps with steps; give both"


@section
class gossip(ExchangeMethod, AsynchronousOptions):
    """Mix the weights with one other rank at a time, without waiting.

    By default, neighbors swap compressed differences after every step. With `compress: none`, a rank sends its weights
    at random steps, which is GoSGD (Blot 2018, algorithms 3 and 4). The name `gosgd` selects that form.

    Ranks train asynchronously, so results are not deterministic. An epoch ends when together they have made its steps.
    Gossip needs MPI, so it does not run under torchrun.

    Without `compress`:

    - A slice above 255 MiB, with any optimizer state that it carries, is split into parts. These are sent more often,
      so `rho` remains the fraction of the model that is sent per step. The record counts each part as a message.
    - Buffers take at most 1 GiB on the device and 768 MiB of pinned memory. They take more for a single larger tensor
      of a pruned or sparse model, and after a resume from a checkpoint with whole messages.
    - If `rho` needs several parts per step, all but one use ordinary host memory, about 3 `rho` times the size of the
      model's message. On a GPU the step waits for those copies.

    With `compress`:

    - A rank sends a fixed neighbor the difference between its weights and a copy that both hold. The neighbor replies
      in kind, and both move toward each other, which keeps the ranks' mean. A message is a step or two old when it is
      applied, so its sender extrapolates its last step.
    - While one neighbor is slow, the rank swaps with its others.
    - Four neighbors mix more slowly as the ranks grow in number. Stability is tested on 64 simulated ranks, and
      learning on 16.
    - It sends the same tensors as compressed local SGD. `payload`, `slices`, `momentum` and `peers` other than
      `uniform` and `ring` are refused.
    - It needs 2 bytes per weight on the device for each neighbor, 2 more, and a few messages. Up to five messages of at
      most 255 MiB are pinned in host memory. On a GPU, encoding takes about 0.3 bytes per weight, or up
      to 0.2 GB if that is more.
    """

    name: Literal["gossip"] = "gossip"
    rho: Annotated[float, Strict(), Field(gt=0, le=1)] = 1.0
    """Probability that a rank sends its weights after a step. If it is left out, `compress` defaults to `sign` where
    the other options allow that.
    """
    peers: Literal["uniform", "ring", "exponential", "matrix"] = "uniform"
    """Receiver of a rank's weights. uniform: any other rank; ring: the next rank; exponential: the ranks at distance 1,
    2, 4, ... in turn; matrix: as `matrix` says. With `compress`, a rank has fixed neighbors instead: up to four under
    `uniform`, and the two beside it under `ring`. The other two values select GoSGD.
    """
    matrix: Annotated[PathText | None, IfNull(reason="it is for peers: matrix")] = None
    """With `peers: matrix`, the path of a text file: row r holds the probabilities that rank r sends to each of the
    ranks."""
    momentum: Literal["keep", "mix", "reset"] = "keep"
    """What happens to the running averages of the receiver's optimizer. keep: it keeps its own; mix: they are sent and
    mixed like the weights; reset: they restart from zero.
    """
    payload: Literal["float32", "bfloat16", "int8"] = "float32"
    """Number format in which weights are sent; int8 has one scale for every 256 of them. (The push-sum weights used for
    mixing are never compressed.)
    """
    slices: Count = 1
    """Number of slices of the weights, which are sent one at a time, in turn; 1: all weights are sent. (If the model is
    pruned, no tensor is split between slices, so their sizes differ.) A slice above 255 MiB is sent in parts.
    """
    progress: Literal["thread", "inline"] = "thread"
    """What transfers messages. thread: a background thread; inline: the training loop, between its steps."""
    consensus_every: Count | None = 100
    """Steps between two estimates of the distance between the ranks' models; null: never. In a configuration, prefer
    `record.consensus_every`, which holds for all exchanges.
    """
    compress: Compression = "none"
    """Swap differences of the trained weights with fixed neighbors, in 16, 8 or 1 bit each, with error feedback. A rank
    has up to four neighbors, or two with `peers: ring`.
    """
    correction: Correction = None
    """With `compress`, whether each rank's gradient is corrected for data that differ between the ranks. null: in a
    run, with a `data.partition` other than `random`; in your loop, once the gradients show a skew.
    """

    frequency_options = ("rho",)
    without_compression = "GoSGD (the exchange gosgd), whose ranks push their whole weights"
    with_compression = ExchangeMethod.with_compression | {
        "payload": ("float32",),
        "slices": (1,),
        "peers": ("uniform", "ring"),
    }
    survives_rank_loss = True

    @property
    def strategy_module(self) -> str:
        """The module that implements these options."""
        return "gossip" if self.compress == "none" else "compressed.gossip"

    @property
    def period(self) -> int:
        """About how many steps lie between two messages of a rank."""
        return round(1 / self.rho)

    def own_problems(self, context: Context) -> OptionProblems:
        """Also require a `matrix` exactly if `peers` needs one."""
        yield from super().own_problems(context)
        if (self.peers == "matrix") != (self.matrix is not None):
            yield "matrix", f"got {self.matrix}, with {context.setting(self, 'peers', self.peers)}; one needs the other"

    def problems_beside(self, other: MethodFacts, context: Context) -> OptionProblems:
        """Also refuse to send an optimizer's state that cannot start at zero, or whose tensors are replaced."""
        yield from super().problems_beside(other, context)
        if self.momentum != "mix":
            return
        if not other.can_reset and not other.averages_weights:  # an averaging optimizer allocates its own state
            yield "momentum", f"mix starts the state at zero, from which {context.label(other)} cannot train; take keep"
        optimizer = context.optimizer
        if other.masks_weights and optimizer is not None and not optimizer.is_elementwise:
            yield "momentum", f"mix sends the state of {optimizer.name}, which {other.name} discards; take keep"


def gosgd(**options: Any) -> gossip:
    """Return GoSGD as published (Blot 2018, algorithms 3 and 4), which is `gossip` with `compress="none"`.

    Args:
        **options: those of `gossip`, such as `rho`, the probability that a rank sends its weights after a step.

    Example:
        >>> from structlearn import methods
        >>> methods.gosgd(rho=0.1) == methods.gossip(rho=0.1, compress="none")
        True
    """
    compress = options.pop("compress", "none")
    if compress != "none":
        raise ValueError(f"gosgd: got compress={compress!r}, but GoSGD is uncompressed; leave it out, or take gossip")
    return gossip(compress="none", **options)


@section
class async_mean(ExchangeMethod, AsynchronousOptions):
    """Average the compressed steps of all ranks in the background, without waiting for slow ranks.

    Each rank owns a slice of the weights. In a round, it receives that slice of the other ranks' new steps, and returns
    their mean. A round takes about one step. On a slow link it takes longer, and carries several steps of each rank.
    With two steps in a round, it already learns no better than `gossip`.

    - No step waits for a round. If a rank has no new step, its background thread answers for it. A process that is
      frozen as a whole stops the rounds. The other ranks then train on alone, up to the next evaluation or checkpoint.
    - A rank that takes no step for eight rounds adds up the further means on its CPU. With a large model, that slows
      the rounds of all ranks until its next step.
    - If a rank is lost under `compute.fault_tolerance: shrink`, the survivors divide its slice. The steps of the
      interrupted round may then count with unequal weights.
    - Results are not deterministic. An epoch ends when the ranks together have made its steps. It needs MPI, so it
      does not run under torchrun.
    - In a round, a rank sends two messages to every other rank. Together they are an eighth of a float32 all-reduce.
      What compression leaves out is sent later.
    - Buffers, such as BatchNorm statistics, are averaged only for evaluation. The optimizer's state stays local. In a
      run, do not unfreeze a weight during training.
    - It needs about 9 bytes per weight on the device, and 3 in host memory. A rank that falls behind by many rounds
      needs up to 8 more on the host. On a GPU, encoding a small model takes up to 0.2 GB more.
    """

    name: Literal["async_mean"] = "async_mean"
    compress: Literal["int4", "int8"] = "int4"
    """Send each change in 4 or 8 bits, with a scale for every 256 weights."""
    lookahead: Annotated[float, Strict(), Field(ge=0, le=10)] = 2.0
    """With an optimizer that has momentum, such as SGD or Adam, gradients are taken this many mean steps ahead of the
    weights. That makes up for the delay of a round. `auto` and `schedule_free` have no momentum.
    """
    progress: Literal["thread", "inline"] = "thread"
    """What makes the rounds. thread: a background thread; inline: the training loop, between its steps, so that a round
    takes two or three steps of the slowest rank.
    """
    consensus_every: Count | None = 100
    """Steps between two estimates of the distance between the ranks' models; null: never. In a configuration, prefer
    `record.consensus_every`, which holds for all exchanges.
    """
    correction: Correction = None
    """Whether each rank's gradient is corrected for data that differ between the ranks. null: in a run, with a
    `data.partition` other than `random`; in your loop, once the gradients show a skew.
    """

    survives_rank_loss = True

    @property
    def strategy_module(self) -> str:
        """The module that implements these options."""
        return "compressed.async_mean"
