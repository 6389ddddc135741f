"""The section ``exchange``: the distributed strategy by which ranks share gradients or weights."""

from typing import Annotated, Literal

from pydantic import Field, Strict, Tag

from structlearn.hpc.config.sections.named_unions import name_discriminator
from structlearn.methods.options import Count, PathText, Positive, section


@section
class NoExchange:
    """Every rank trains independently; the run's result is the model of rank 0."""

    name: Literal["none"] = "none"
    consensus_every: Count | None = 100
    """Steps between two estimates of the distance between the ranks' models, for the record's /consensus; null:
    never.
    """


@section
class Sync:
    """All-reduce the gradients at every step, overlapped with backward, as in DDP (Blot 2018, algorithm 1)."""

    name: Literal["sync"] = "sync"
    bucket_mb: Positive = 2.0
    """Largest message, in MiB. Smaller gradients are packed together up to this size; larger ones are split."""
    payload: Literal["float32", "bfloat16", "float16"] = "float32"
    """Number format in which gradients are sent. The 16-bit formats send half the bytes: each rank rounds its gradients
    to 16 bits; they are added and divided in float32, and the mean is rounded to 16 bits once. float16 holds sizes from
    6e-8 to 65504: smaller gradients become zero, larger ones nan, which ends the run as diverged. bfloat16 has
    float32's range, and three bits less precision than float16."""


@section
class PerSyn:
    """Local SGD: average the weights over all ranks every ``tau`` steps, or at a ``rate`` (Blot 2018, algorithm 2)."""

    name: Literal["persyn"] = "persyn"
    tau: Count | None = None
    """Steps between two averagings; give this or `rate`."""
    rate: Annotated[float, Strict(), Field(gt=0, le=1)] | None = None
    """Fraction of the steps after which weights are averaged, evenly spread: 0.4 is after steps 3, 5, 8, 10, ..."""
    momentum: Literal["keep", "mix", "reset"] = "keep"
    """What happens to the optimizer's running averages. keep: each rank keeps its own; mix: they are averaged with the
    weights; reset: they restart from zero.
    """
    consensus_every: Count | None = 100
    """Steps between two estimates of the distance between the ranks' models, for the record's /consensus. If both are
    due, the estimate is made right before the weights are averaged; null: never.
    """


@section
class Gossip:
    """Send the weights to another rank at random steps, without waiting (GoSGD; Blot 2018, algorithms 3 and 4).

    Ranks train asynchronously: an epoch ends when together they have made its steps.
    """

    name: Literal["gossip"] = "gossip"
    rho: Annotated[float, Strict(), Field(gt=0, le=1)]
    """Probability that a rank sends its weights after a step."""
    peers: Literal["uniform", "ring", "exponential", "matrix"] = "uniform"
    """Receiver of a rank's weights. uniform: any other rank; ring: the next rank; exponential: the ranks at distance 1,
    2, 4, ... in turn; matrix: as `matrix` says.
    """
    matrix: PathText | None = None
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
    pruned, no tensor is split between slices, so their sizes differ.)
    """
    progress: Literal["thread", "inline"] = "thread"
    """What transfers messages. thread: a background thread; inline: the training loop, between its steps."""
    consensus_every: Count | None = 100
    """Steps between two estimates of the distance between the ranks' models, for the record's /consensus; null:
    never.
    """


@section
class Easgd:
    """Pull the ranks and a center variable towards each other every ``tau`` steps (EASGD; Blot 2018, section 2.3.3.2).

    The center variable is the run's result.
    """

    name: Literal["easgd"] = "easgd"
    tau: Count
    """Number of steps of a rank between two exchanges."""
    alpha: Annotated[float, Strict(), Field(gt=0, le=1)] | None = None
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
    """Steps between two estimates of the distance between the workers' models, for the record's /consensus; null:
    never.
    """


@section
class Downpour:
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
    """Steps between two estimates of the distance between the workers' models, for the record's /consensus; null:
    never.
    """


ExchangeConfig = Annotated[
    Annotated[NoExchange, Tag("none")]
    | Annotated[Sync, Tag("sync")]
    | Annotated[PerSyn, Tag("persyn")]
    | Annotated[Gossip, Tag("gossip")]
    | Annotated[Easgd, Tag("easgd")]
    | Annotated[Downpour, Tag("downpour")],
    name_discriminator("sync"),
]


def count_workers(exchange: ExchangeConfig, ranks: int) -> int:
    """Return the number of ranks that train: all, unless rank 0 is a dedicated parameter server."""
    if isinstance(exchange, Easgd) and exchange.mode == "sync":
        return ranks
    dedicated = isinstance(exchange, Easgd | Downpour) and exchange.master == "own" and ranks > 1
    return ranks - dedicated
