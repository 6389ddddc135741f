"""The section ``exchange``: the distributed strategy by which ranks share gradients or weights."""

from collections.abc import Iterator
from copy import copy
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final, Literal, Self

from pydantic import Field, Strict

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.config.sections.custom_code import CustomSection
from structlearn.hpc.config.sections.named_unions import method_union
from structlearn.methods.exchange import AsynchronousOptions, ExchangeMethod, ExchangeOptions, gossip, local_sgd
from structlearn.methods.facts import Context, OptionProblems
from structlearn.methods.options import Count, Positive, section

HOST_BUCKET_MB: Final = 2.0
NCCL_BUCKET_MB: Final = 25.0


@section
class NoExchange(ExchangeOptions):
    """Every rank trains independently; the run's result is the model of rank 0."""

    name: Literal["none"] = "none"
    consensus_every: Count | None = 100
    """The older spelling of `record.consensus_every`, for this exchange alone."""

    @property
    def strategy_module(self) -> str:
        """The module that implements these options."""
        return "no_exchange"


@section
class Sync(ExchangeOptions):
    """All-reduce the gradients at every step, overlapped with backward, as in DDP (Blot 2018, algorithm 1).

    With `compute.compile`, the all-reduce follows the backward pass. A layer that no rank has used in a step gets no
    gradient, so weight decay and momentum leave it alone.

    `nn.SyncBatchNorm` normalizes over the batches of all ranks, except with `balance`. A rank's batch may then be one
    sample. Each such layer takes an all-gather in both passes, for which the host waits unless it goes through NCCL,
    and it ends a compiled graph. With `accumulate`, the ranks' first batches are normalized together, then their second
    ones. Passes in your callbacks stay on their rank, and a layer with a `process_group` is left to torch.

    With `compress: powersgd`:

    - Every step is compressed, from the first, so training needs more steps. A step waits for two round trips.
    - Each rank keeps two more float32 copies of the weight matrices, or three with 16-bit gradients or channels last.
    - Residuals are pruned and checkpointed. After a resume on another number of ranks, each rank gets their mean.
    - Every rank multiplies the factors itself, so all need the same kind of processor and the same thread count. Each
      checkpoint verifies that the replicas are equal.
    - A single rank does not compress. The gradient noise scale is not recorded.

    With `balance`:

    - A step has the same batches, and so the same gradient up to rounding. Random draws in the model, such as
      dropout's, and the running statistics of regularizers belong to a rank, and therefore differ.
    - `true` times the loading and both passes of steps 3 to 8, and then of every 25 steps. It changes the shares if
      that saves 5 % beyond the noise. Each further change needs twice as many such measurements in a row, up to 128,
      unless the last one has made the steps slower. A stream first uses up the batches that it has read ahead.
    - The record's /shares has every change. A resume with the same number of ranks and `accumulate` begins with the
      last shares, and measures again. Only a list gives a run that repeats bit for bit.
    - While the shares are unequal, the ranks also all-reduce the loss, and callbacks get that of the global batch.
      BatchNorm's running statistics and `record.smoothness_every` weight the ranks by their shares.
    - If the ranks' weights differ at a checkpoint by at most 0.001 of their norm, all continue with the weights and
      the optimizer state of rank 0, after one warning. A larger difference is an error.
    - It gains less with padded targets or class weights, because the ranks then also wait for each other before their
      last backward pass. Every rank still reads the whole of a stream, and makes the whole optimizer step.
    - It is refused with `compute.shard`, `data.partition` and `data.carry`, and `true` with `compute.deterministic`.
      Your own code must not communicate between the ranks in each batch, so `SyncBatchNorm` is refused in a process
      group that you have started.
    """

    name: Literal["sync"] = "sync"
    bucket_mb: Annotated[Positive | None, IfNull(reason="a single rank sends nothing")] = None
    """Largest message, in MiB; null: 25 with NCCL, as in DDP, and otherwise 2. Gradients are packed together up to this
    size; without NCCL, only those under 256 KiB. Larger ones are split for MPI; NCCL and gloo get them whole.
    """
    payload: Literal["float32", "bfloat16", "float16"] = "float32"
    """Number format in which gradients are sent. The 16-bit formats send half the bytes: each rank rounds its gradients
    to 16 bits; they are added and divided in float32, and the mean is rounded to 16 bits once. float16 holds sizes from
    6e-8 to 65504: smaller gradients become zero, larger ones nan, which ends the run as diverged. bfloat16 has
    float32's range, and three bits less precision than float16."""
    compress: Literal["none", "bf16", "powersgd"] = "none"
    """Compression of the gradients. bf16: the same as `payload: bfloat16`; powersgd: each weight matrix is sent as two
    thin factors in the format `payload`, with error feedback (Vogels et al. 2019).
    """
    rank: Count = 4
    """With `compress: powersgd`, the rank of the approximation: an n x m matrix is sent as rank (n + m) numbers.
    Vectors, and matrices that would not shrink to less than half, are sent whole.
    """
    balance: Annotated[bool, Strict()] | Annotated[tuple[Positive, ...], Field(min_length=1)] = False
    """Give slower ranks fewer of a step's ranks x `accumulate` batches, and at least one. true: by their measured
    speeds; a list, such as [3, 3, 1, 1]: in these proportions, one for each rank. It needs `accumulate` of 2 or more.
    """

    is_replicated = True
    can_shard = True
    depends_on_length = False

    @property
    def strategy_module(self) -> str:
        """The module that implements these options."""
        return "powersgd" if self.compress == "powersgd" else "sync_ddp"

    @property
    def sent_format(self) -> str:
        """The name of the torch dtype in which gradients are sent."""
        return "bfloat16" if self.compress == "bf16" else self.payload

    @property
    def bucket_bytes(self) -> int:
        """The bytes of the largest message of MPI or gloo."""
        return int((self.bucket_mb or HOST_BUCKET_MB) * 2**20)

    @property
    def nccl_bucket_bytes(self) -> int:
        """The bytes of the largest message of NCCL."""
        return int((self.bucket_mb or NCCL_BUCKET_MB) * 2**20)

    def length_dependent_options(self, *, counts_steps: bool) -> Iterator[str]:
        """Yield `balance` if it follows measured speeds."""
        if self.balance is True:
            yield "balance"

    def own_problems(self, context: Context) -> OptionProblems:
        """Refuse a `rank` or `payload` that does not fit the compression."""
        if self.compress != "powersgd" and self.rank != Sync.rank:
            reason = f"exchange.compress is {self.compress}, which has no rank"
            yield "rank", f"got {self.rank}, but {reason}; set exchange.compress: powersgd, or leave it out"
        if self.compress == "bf16" and self.payload == "float16":
            yield "compress", "got bf16, beside exchange.payload: float16; both give a number format: leave one out"


PerSyn = local_sgd
Gossip = gossip


class ServerOptions(AsynchronousOptions):
    """The options that every exchange with a parameter server declares."""

    tau: int
    master: Literal["beside", "own"]

    @property
    def has_dedicated_server(self) -> bool:
        """Whether rank 0 is a parameter server that does not train."""
        return self.is_asynchronous and self.master == "own"

    def own_problems(self, context: Context) -> OptionProblems:
        """Require a rank for the server."""
        if self.has_dedicated_server and context.ranks == 1:
            yield "master", "own takes a rank that does not train, but there is one only; take two, or beside"


@section
class Easgd(ServerOptions):
    """Pull the ranks and a center variable towards each other every ``tau`` steps (EASGD; Blot 2018, section 2.3.3.2).

    The center variable is the run's result.
    """

    name: Literal["easgd"] = "easgd"
    tau: Count
    """Number of steps of a rank between two exchanges."""
    alpha: Annotated[
        Annotated[float, Strict(), Field(gt=0, le=1)] | None, IfNull(reason="a single rank sends nothing")
    ] = None
    """Moving rate: the fraction of their distance by which a rank and the center each move; null: 0.9 divided by the
    number of ranks that train, as the method's authors chose.
    """
    mode: Literal["async", "sync"] = "async"
    """async: each rank exchanges with a parameter server, without waiting for others; sync: all ranks exchange at once,
    without a server.
    """
    master: Literal["beside", "own"] = "beside"
    """With `mode: async`, where the parameter server runs. beside: on rank 0, which also trains; own: on rank 0, which
    does not train.
    """
    progress: Literal["thread", "inline"] = "thread"
    """With `mode: async`, what transfers messages. thread: a background thread; inline: the training loop, between its
    steps.
    """
    consensus_every: Count | None = 100
    """The older spelling of `record.consensus_every`, for this exchange alone."""

    @property
    def is_asynchronous(self) -> bool:
        """Whether there is a parameter server."""
        return self.mode == "async"

    def own_problems(self, context: Context) -> OptionProblems:
        """Without a server, refuse its options, and a center variable that overshoots."""
        yield from super().own_problems(context)
        if self.is_asynchronous:
            return
        for option, value, default in (("master", self.master, "beside"), ("progress", self.progress, "thread")):
            if value != default:
                yield option, f"{value} is for a master, but exchange.mode: sync has none; leave it out"
        ranks = context.ranks or 1
        if self.alpha is not None and self.alpha * ranks > 1:
            reason = f"{ranks} ranks pull the center at once, and would pull it past them all"
            yield "alpha", f"got {self.alpha}, but {reason}; use 1 / {ranks} or less, or null for 0.9 / {ranks}"


@section
class Downpour(ServerOptions):
    """Send each rank's updates to a parameter server, and continue from its weights (Blot 2018, section 2.3.3.3).

    Ranks do so asynchronously. The server's weights are the run's result.
    """

    name: Literal["downpour"] = "downpour"
    tau: Count
    """Number of steps of a rank between two exchanges with the server."""
    updates: Literal["mean", "sum"] = "mean"
    """How the server combines the ranks' updates. sum: it adds them all up, as in the publication. More ranks then need
    a lower learning rate, and a momentum near zero.
    """
    master: Literal["beside", "own"] = "beside"
    """Where the parameter server runs. beside: on rank 0, which also trains; own: on rank 0, which does not train."""
    progress: Literal["thread", "inline"] = "thread"
    """What transfers messages. thread: a background thread; inline: the training loop, between its steps."""
    consensus_every: Count | None = 100
    """The older spelling of `record.consensus_every`, for this exchange alone."""


@section
class AutoExchange(ExchangeOptions):
    """Measure the step, the link and the ranks' speeds at the start, and choose an exchange that suits them.

    It takes the first of these that adds less than 10 % to a step:

    1. `sync`, then `sync` with `bf16`. If a rank is slow, each is also tried with `balance`, which needs `accumulate`.
    2. `async_mean`, if a round should take at most 1.5 steps, and a rank is slow or there are more than four ranks.
    3. `local_sgd` with `int8` at `tau: 1`.
    4. `local_sgd` with `sign`, at the smallest `tau` and `delay` that fit. Before a `tau` above 8 it tries PowerSGD.
    5. `gossip` with `int8` or `sign`, only if a rank is slow.

    An earlier one wins if it is expected to reach a loss sooner. That estimate also decides if none fits. Exchanges
    that other keys or the launcher forbid are skipped. With a `budget`, the exchange must fit both the whole and the
    pruned model. A rank is slow if it takes at least 1.5 times as long as the others. `sync` with `balance` is kept
    if it adds less than 35 % to a step, because it costs no accuracy.

    - The run is bit-identical to one that names the chosen exchange, except with `balance`, `async_mean` and `gossip`,
      which depend on timing. With `compute.deterministic`, it avoids those. Its id stays that of `auto`.
    - The choice is stored in `exchange.json`, the checkpoints, the record and `--json`. Each run of a sweep chooses for
      itself.
    - A resumed run keeps its choice on any number of ranks. It chooses again if new keys forbid the choice, or after it
      has trained with a named exchange. A run on one rank has not chosen yet.
    - It does not consider the length of the run, in which `local_sgd` may catch up with `async_mean`.
    - Data loading and callbacks are not timed, and the timed passes are not compiled. A rank that becomes slow later is
      not noticed.
    """

    name: Literal["auto"] = "auto"


@section
class CustomExchangeSection(CustomSection, ExchangeMethod):
    """An exchange of your own, a subclass of `structlearn.CustomExchange`. All keys but `name` go to its constructor.

    It cannot be combined with `compute.shard` or `compute.fault_tolerance: shrink`.
    """

    instance: ClassVar[Any] = None
    """The user's object. Without it, as on a login node, the facts have their defaults."""

    def with_instance(self, instance: Any) -> Self:
        """Return a copy that has the user's object, and its facts."""
        loaded = copy(self)
        object.__setattr__(loaded, "instance", instance)
        object.__setattr__(loaded, "is_replicated", bool(instance.is_replicated))
        return loaded

    @property
    def strategy_module(self) -> str:
        """The module that implements these options."""
        return "custom.strategies"

    @property
    def python_name(self) -> str:
        """The import path in a run, and the name of the class in a script."""
        return self.name if self.instance is None else type(self.instance).__name__

    @property
    def is_asynchronous(self) -> bool:
        """Whether the user's class says so."""
        return self.instance is not None and bool(self.instance.is_asynchronous)

    @property
    def has_anchor(self) -> bool:
        """Always true, because its state may hold weights."""
        return True

    @property
    def mixes_only_training_weights(self) -> bool:
        """Whether ranks have weights of their own."""
        return not self.is_replicated


if TYPE_CHECKING:
    ExchangeConfig = ExchangeOptions
else:
    ExchangeConfig = method_union(
        "exchange", "sync", NoExchange, Sync, Easgd, Downpour, AutoExchange, custom=CustomExchangeSection
    )


def count_workers(exchange: ExchangeOptions, ranks: int) -> int:
    """Return the number of ranks that train: all, unless rank 0 is a dedicated parameter server."""
    return ranks - 1 if exchange.has_dedicated_server and ranks > 1 else ranks
