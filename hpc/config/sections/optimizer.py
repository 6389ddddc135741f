"""Sections on training: optimiser, schedule, exchange between ranks, checkpoints, the machine, the record."""

from typing import Annotated, Literal

from pydantic import Field, Strict, Tag

from structlearn import methods
from structlearn.hpc.config.sections.durations import IN_SECONDS
from structlearn.hpc.config.sections.named_unions import name_discriminator
from structlearn.methods.options import Count, Flag, Fraction, Natural, NonNegative, PathText, Positive, section

# --- optimiser -----------------------------------------------------------------------------------------


@section
class OptimizerSection:
    """Keys common to all optimisers. The update rules are those of torch.optim."""

    weight_decay: NonNegative = 0.0
    """Weight decay: this factor times the weight is added to the gradient."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalisations."""
    clip_norm: Positive | None = None
    """Scale the gradient down to this 2-norm when it is longer, over all parameters together (with Alrao: all but those
    of the output layers); null: never."""


@section
class Sgd(OptimizerSection):
    """Stochastic gradient descent with momentum (torch.optim.SGD)."""

    name: Literal["sgd"] = "sgd"
    lr: NonNegative = 0.02
    """Learning rate."""
    momentum: Fraction = 0.9
    """Momentum."""
    nesterov: Flag = False
    """Use Nesterov's form of momentum."""


@section
class Adam(OptimizerSection):
    """Adam (torch.optim.Adam; AdamW where the decay is decoupled)."""

    name: Literal["adam"] = "adam"
    lr: NonNegative = 1e-3
    """Learning rate."""
    betas: tuple[Fraction, Fraction] = (0.9, 0.999)
    """Decay rates of the two running averages."""
    eps: Positive = 1e-8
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
    network without its output layers.
    """

    rates: Literal["shared", "per_rank"] = "shared"
    """shared: all ranks draw the same rates; per_rank: each rank draws its own. Ranks in step, as with sync, need
    shared rates."""
    drop_heads_after: Count | None = None
    """Number of epochs after which all copies of the output layer but the best are removed, which makes steps quicker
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

    lr_max: Annotated[float, Strict(), Field(gt=0, le=1e9)] = 10.0
    """Upper end of the interval; 0.1 is often better, as Adam's steps are about as long as the rate. With the
    regulariser `variational`, and no `lr_min`, the default is 0.01."""


OptimizerConfig = Annotated[
    Annotated[Sgd, Tag("sgd")]
    | Annotated[Adam, Tag("adam")]
    | Annotated[Adagrad, Tag("adagrad")]
    | Annotated[RmsProp, Tag("rmsprop")]
    | Annotated[Alrao, Tag("alrao")]
    | Annotated[AlraoAdam, Tag("alrao-adam")],
    name_discriminator("sgd"),
]


# --- schedule ------------------------------------------------------------------------------------------


@section
class ScheduleSection:
    """Keys common to all learning-rate schedules. A schedule is a factor on the learning rate."""

    warmup_epochs: NonNegative = 0.0
    """Raise the learning rate linearly over this many epochs at the start, step by step."""


@section
class ConstantSchedule(ScheduleSection):
    """Keep the learning rate as it is given."""

    name: Literal["constant"] = "constant"


@section
class StepSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` at each milestone."""

    name: Literal["step"] = "step"
    milestones: tuple[Natural, ...]
    """Numbers of epochs after which the learning rate falls."""
    factor: Positive = 0.1
    """Factor on the learning rate at each milestone."""


@section
class CosineSchedule(ScheduleSection):
    """Lower the learning rate along half a cosine, epoch by epoch, from its full value to ``floor`` times that."""

    name: Literal["cosine"] = "cosine"
    floor: Fraction = 0.0
    """Factor on the learning rate that is approached at the end of the run."""


@section
class ExponentialSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` after every epoch."""

    name: Literal["exponential"] = "exponential"
    factor: Annotated[float, Field(gt=0, le=1)] = 0.95
    """Factor on the learning rate after every epoch."""


@section
class PlateauSchedule(ScheduleSection):
    """Multiply the learning rate by ``factor`` after over ``patience`` epochs without a lower validation loss."""

    name: Literal["plateau"] = "plateau"
    factor: Annotated[float, Field(gt=0, lt=1)] = 0.1
    """Factor on the learning rate at each plateau."""
    patience: Natural = 10
    """Epochs without improvement that are tolerated."""
    min_delta: NonNegative = 0.0
    """Smallest improvement that counts: the loss must be lower than the best one by more than this."""


ScheduleConfig = Annotated[
    Annotated[ConstantSchedule, Tag("constant")]
    | Annotated[StepSchedule, Tag("step")]
    | Annotated[CosineSchedule, Tag("cosine")]
    | Annotated[ExponentialSchedule, Tag("exponential")]
    | Annotated[PlateauSchedule, Tag("plateau")],
    name_discriminator("constant"),
]


@section
class EarlyStopping:
    """End the run when the validation loss has stopped improving.

    While a network is pruned, the method's penalty and the removal of units disturb that loss. Early stopping therefore
    begins with fine-tuning.
    """

    patience: Count = 10
    """Epochs without improvement after which the run ends."""
    min_delta: NonNegative = 0.0
    """Smallest improvement that counts: the loss must be lower than the best one by more than this."""


# --- exchange between ranks ----------------------------------------------------------------------------


@section
class NoExchange:
    """Every rank trains by itself; the run's result is the network of rank 0."""

    name: Literal["none"] = "none"
    consensus_every: Count | None = 100
    """Steps between two estimates of how far apart the ranks' networks are, for the record's /consensus; null:
    never."""


@section
class Sync:
    """Average gradients over all ranks at every step, while backward still computes others (Blot 2018, algorithm 1)."""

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
    """Replace weights by their mean over all ranks, after every ``tau`` steps or a share (Blot 2018, algorithm 2)."""

    name: Literal["persyn"] = "persyn"
    tau: Count | None = None
    """Steps between two averagings; give this or `rate`."""
    rate: Annotated[float, Strict(), Field(gt=0, le=1)] | None = None
    """Share of the steps after which weights are averaged, evenly spread: 0.4 is after steps 3, 5, 8, 10, ..."""
    momentum: Literal["keep", "mix", "reset"] = "keep"
    """Treatment of the optimiser's running averages. keep: each rank keeps its own; mix: they are averaged with the
    weights; reset: they start again from zero."""
    consensus_every: Count | None = 100
    """Steps between two estimates of how far apart the ranks' networks are, for the record's /consensus. An estimate is
    made right before weights are averaged, if both are due; null: never."""


@section
class Gossip:
    """Send weights to another rank now and then, and wait for no rank (GoSGD; Blot 2018, algorithms 3 and 4).

    Ranks train at their own speed: an epoch ends when all of them together have made its steps.
    """

    name: Literal["gossip"] = "gossip"
    rho: Annotated[float, Strict(), Field(gt=0, le=1)]
    """Probability that a rank sends its weights after a step."""
    peers: Literal["uniform", "ring", "exponential", "matrix"] = "uniform"
    """Receiver of a rank's weights. uniform: any other rank; ring: the next rank; exponential: the ranks 1, 2, 4, ...
    places on, in turn; matrix: as `matrix` says."""
    matrix: PathText | None = None
    """With `peers: matrix`, the path of a text file: row r holds the probabilities that rank r sends to each of the
    ranks."""
    momentum: Literal["keep", "mix", "reset"] = "keep"
    """Treatment of the receiver's running averages in the optimiser. keep: it keeps its own; mix: they are sent and
    mixed like the weights; reset: they start again from zero."""
    payload: Literal["float32", "bfloat16", "int8"] = "float32"
    """Number format in which weights are sent; int8 has one scale for every 256 of them. (The masses with which weights
    are mixed are never compressed.)"""
    slices: Count = 1
    """Number of slices of the weights, of which one is sent at a time, in turn; 1: all weights are sent. (If a network
    is pruned, slices divide no tensor, so that their sizes differ.)"""
    progress: Literal["thread", "inline"] = "thread"
    """Transfer of messages. thread: by a thread beside the training; inline: by the training itself, between its
    steps."""
    consensus_every: Count | None = 100
    """Steps between two estimates of how far apart the ranks' networks are, for the record's /consensus; null:
    never."""


@section
class Easgd:
    """Move the ranks and a common centre towards each other every ``tau`` steps (EASGD; Blot 2018, section 2.3.3.2).

    The centre is the run's result.
    """

    name: Literal["easgd"] = "easgd"
    tau: Count
    """Number of steps of a rank between two exchanges."""
    alpha: Annotated[float, Strict(), Field(gt=0, le=1)] | None = None
    """Moving rate: the share of their distance by which a rank and the centre each move; null: 0.9 divided by the
    number of ranks that train, as the method's authors chose."""
    mode: Literal["async", "sync"] = "async"
    """async: each rank exchanges with a master at its own speed, without waiting for others; sync: all ranks exchange
    at once, without a master."""
    master: Literal["beside", "own"] = "beside"
    """With `mode: async`, the place of the master. beside: on rank 0, which also trains; own: on rank 0, which does not
    train."""
    progress: Literal["thread", "inline"] = "thread"
    """With `mode: async`, the transfer of messages. thread: by a thread beside the training; inline: by the training
    itself, between its steps."""
    consensus_every: Count | None = 100
    """Steps between two estimates of how far apart the networks of the ranks that train are, for the record's
    /consensus; null: never."""


@section
class Downpour:
    """Send each rank's updates to a master, and go on from the master's weights (Blot 2018, section 2.3.3.3).

    Each rank does so at its own speed. The master's weights are the run's result.
    """

    name: Literal["downpour"] = "downpour"
    tau: Count
    """Number of steps of a rank between two exchanges with the master."""
    updates: Literal["mean", "sum"] = "mean"
    """What the master makes of the ranks' updates. sum: it adds up all of them, as in the publication. More ranks then
    need a lower learning rate, and a momentum near zero."""
    master: Literal["beside", "own"] = "beside"
    """Place of the master. beside: on rank 0, which also trains; own: on rank 0, which does not train."""
    progress: Literal["thread", "inline"] = "thread"
    """Transfer of messages. thread: by a thread beside the training; inline: by the training itself, between its
    steps."""
    consensus_every: Count | None = 100
    """Steps between two estimates of how far apart the networks of the ranks that train are, for the record's
    /consensus; null: never."""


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
    """Return the number of ranks that train: all, unless a master has a rank of its own (which is then rank 0)."""
    if isinstance(exchange, Easgd) and exchange.mode == "sync":
        return ranks
    dedicated = isinstance(exchange, Easgd | Downpour) and exchange.master == "own" and ranks > 1
    return ranks - dedicated


# --- checkpoints, the machine, the record --------------------------------------------------------------


@section
class Checkpoint:
    """Checkpoints of the run's state: when they are written, and how many are kept."""

    every_epochs: Count = 1
    """Number of epochs between two checkpoints. One is always written after the last epoch."""
    every_steps: Count | None = None
    """Number of steps between two additional checkpoints within an epoch; null: none."""
    keep: Annotated[int, Field(ge=2, strict=True)] = 2
    """Number of the newest good checkpoints that are kept (at least two)."""


@section
class Compute:
    """Devices, precision and communication of the ranks."""

    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device of the ranks. auto: one CUDA device for each rank where there are any, else the CPU."""
    share_devices: Flag = False
    """Let several ranks use one CUDA device."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Number format of the computation. bfloat16: forward and backward run under autocast; weights and optimiser stay
    in float32."""
    channels_last: Flag = False
    """Keep images and convolutions in memory with the channels last."""
    compile: Flag = False
    """Compile the model with torch.compile."""
    deterministic: Flag = False
    """Use deterministic algorithms only (CPU runs are deterministic without it)."""
    threads: Count | None = None
    """Number of CPU threads of each rank; null: OMP_NUM_THREADS where it is set, else the cores divided by the
    ranks."""
    deadline_s: Annotated[Positive, IN_SECONDS] = 600.0
    """Longest wait for another rank, in seconds or as a time, mm:ss. After it the run ends, and says which rank waited
    for which."""
    device_pointers: Literal["auto", "never"] = "auto"
    """Direct transfer of values between MPI and the memory of CUDA devices (sync, persyn, synchronous easgd). auto:
    used if the MPI library says that it supports this, and a trial before the first step gives the right result; never:
    values go through the host, for a library that says so and crashes."""
    fault_tolerance: Literal["none", "shrink"] = "none"
    """Reaction to the loss of a rank. none: the run ends, and goes on from its last checkpoint when it is started
    again; shrink: the others go on without it, for gossip under Open MPI (its mpiexec with --with-ft ulfm; --ranks does
    that by itself)."""


@section
class RecordConfig:
    """Contents of the record beyond its fixed columns."""

    every_steps: Count | None = None
    """Number of steps whose mean training loss makes one entry in the record's /steps; null: no entries."""
    noise_every: Count | Literal["auto"] | None = "auto"
    """With `exchange.name: sync`, steps between two measurements of the gradient's noise, from which the report tells
    the batch beyond which more ranks stop paying. auto: 100 with several ranks, whose gradients are compared; 500 with
    one, which needs one more pass for it, and so measures a network, loss or regulariser of your own only if a number
    is given. null: never. The training is the same, bit for bit, unless a call of your code changes more than the
    network's buffers and attributes."""
    smoothness_every: Count | None = None
    """Steps between two measurements of how loss and gradient change along the gradient, for example 100; null: never.
    Each costs five more forward and backward passes. The training is the same, as with `noise_every`."""
