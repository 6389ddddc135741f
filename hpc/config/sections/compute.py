"""The section ``compute``: devices, precision, threads and fault tolerance."""

from typing import Annotated, Literal

from structlearn.arguments.used_values import IfNull
from structlearn.hpc.config.sections.durations import IN_SECONDS
from structlearn.methods.options import Count, Flag, Positive, section


@section
class Compute:
    """Devices, precision and communication of the ranks.

    No real GPU has run NCCL with this code. What follows about it is tested through gloo and simulated devices.

    - NCCL needs a GPU for each rank. For direct copies, the ranks of a node must see each other's GPUs: ask SLURM
      with `--gpus-per-node`, as sweeps do, and not with `--gpus-per-task`.
    - Under MPI, NCCL and gloo need no `MASTER_ADDR`: rank 0 listens on a free port, on loopback if there is one node.
      `NCCL_SOCKET_IFNAME` and `GLOO_SOCKET_IFNAME` choose the network between nodes.
    - With NCCL, the CUDA stream waits for gradients and the host does not.
    - With glibc, a rank keeps freed blocks of up to 32 MiB for its next step. Set `MALLOC_TRIM_THRESHOLD_=131072` to
      give them back.

    The host waits for a GPU at cuts, evaluations and checkpoints, at the start of a pass over the data, when
    `exchange.balance` changes the shares, and at the first use of a method. Other steps wait only for:

    | cause | how often |
    |---|---|
    | the progress display | when it shows a loss |
    | `precision: float16`; the lengths of packed sequences | every step |
    | Alrao; `auto` | every step; every fourth. Both wait only for a copy queued four steps earlier |
    | asynchronous exchanges | every step, for its backward pass. With a late mean, `async_mean` waits for its end |
    | the check of `distill`'s teacher | once |
    | sums over ranks without NCCL | every sum |
    | local SGD, synchronous EASGD | every `record.consensus_every` steps |
    | uncompressed local SGD with frozen parameters or constant buffers | every round |
    | a parameter that this rank has not used, with `powersgd` | every such step |
    | models, callbacks and optimizers that read values, such as Prodigy | when they do |
    """

    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Device of the ranks. auto: one CUDA device for each rank where there are any, else the CPU."""
    share_devices: Flag = False
    """Let several ranks use one CUDA device."""
    shard: Count = 1
    """Split the weights, the gradients and the optimizer's state over groups of this many consecutive ranks, with
    torch's FSDP2. Give the GPUs of a node. Each rank still takes its own `data.batch_size` samples. The groups train
    together by `sync` or `local_sgd`. It uses the default process group.

    - Each rank builds the whole model on the host first, and rank 0 keeps the selected model there.
    - On GPUs it needs NCCL, and so a GPU for each rank.
    - Trial passes on the host take 19 tokens of each sequence, if the model allows that; images keep their size. FLOPs
      are counted at full length, without computing the large matrix products. A resume repeats these passes only if
      torch, structlearn, a module that the configuration names, or a file that defines a layer has changed.
    - All ranks of a group must call the same layers. Their experts within a block may differ.
    - In a callback, all ranks must call the model or none. Its parameters and its `state_dict` are DTensors.
    - `channels_last` applies only to the images.
    - Under `sync`, gradients go to the other groups after the backward pass, not during it.
    - It may change on resume. Compression then drops its residuals, and DiLoCo its outer momentum. PowerSGD also drops
      its residuals at each cut. `budget` loses its teacher for good once the run is sharded.
    - With `auto`, each rank computes the step for its own rows of a matrix. Neighbors exchange the rows at their
      borders twice in a step, and all exchange statistics of the gradients every fourth step.
    - `budget` cannot prune to a latency, and does not distill.
    - The gradient noise is not measured.
    """
    precision: Literal["float32", "bfloat16", "float16"] = "float32"
    """Number format of the computation. bfloat16: forward and backward run under autocast; weights and optimizer stay
    in float32. float16: likewise, and a GradScaler scales the loss; callbacks, penalties and clipping see unscaled
    gradients. A step whose gradients overflow is skipped, under `sync` by all ranks, but uses up its batch and its
    place in the schedule. To detect that, each step waits for the device once. The run has diverged only if the loss is
    not finite in two steps in a row, or if no scale helps. float16 is not for Alrao, and the gradient noise scale is
    not measured with it."""
    tf32: Annotated[Flag | None, IfNull(rule="as in torch, for convolutions and recurrent layers only")] = None
    """Let CUDA devices round the inputs of float32 matrix products and convolutions to TF32, which is faster; null: as
    torch does, which is for convolutions and recurrent layers only. With null, a run in float32 on an NVIDIA GPU that
    has TF32 says at its start that it could be faster."""
    cudnn_benchmark: Flag = False
    """Let cuDNN time its algorithms for each new input shape on a CUDA device, and take the fastest. Not with
    `deterministic`."""
    channels_last: Flag = False
    """Use the channels-last memory format for images and convolutions."""
    compile: Flag = False
    """Compile the model with torch.compile. On the way to a size, it runs eagerly between cuts that are fewer than 500
    steps apart, as those of `budget` are in a run of under 30,000 steps.

    A built-in loss is compiled with the model, which saves copies of a large vocabulary's logits. The model is compiled
    alone with a custom `loss` or `task`, with Alrao, with `data.carry`, and while it has hooks on its outermost module,
    as under SHADE, distillation and input noise.

    Under `sync`, the all-reduce then does not overlap with the backward pass, because a compiled graph returns all its
    gradients at once. torch splits the graph only for its own DDP. If the all-reduce takes longer than compiling saves,
    leave this off, or use local SGD with its defaults, whose messages travel during the next step."""
    deterministic: Flag = False
    """Use deterministic algorithms only (CPU runs are deterministic without it)."""
    threads: Count | None = None
    """Number of CPU threads of each rank; null: OMP_NUM_THREADS where it is set, else the cores divided by the
    ranks."""
    deadline_s: Annotated[Positive, IN_SECONDS] = 600.0
    """Timeout for waiting on another rank or on a sample, in seconds or as mm:ss. When it expires, the run ends. The
    message names the late rank, what it was doing, and the line of your code. A host that answers no TCP probe for a
    twentieth of this time, but at least 16 s, is lost. For the probes, each rank of a run on several hosts listens on a
    free port, from which it reads nothing.
    """
    backend: Literal["auto", "mpi", "nccl", "gloo"] = "auto"
    """Library that sums and averages the ranks' tensors. auto: NCCL on GPUs if it passes a trial on all ranks within
    120 s, else MPI, or gloo under torchrun and under an srun whose tasks have no MPI;
    nccl: NCCL, or an error that says why not. Gossip, parameter servers and
    `fault_tolerance: shrink` always use MPI. It may change on resume; with more than two ranks, the libraries round
    sums differently. A run that began before this key existed keeps `mpi`: to resume it under torchrun, give `auto`.
    """
    device_pointers: Literal["auto", "never"] = "auto"
    """Pass GPU memory directly to MPI, where that carries sums (see `backend`). auto: if the MPI library reports
    support for it, and a trial before the first step gives the right result; never: values go through the host, for a
    library that reports support and then crashes.
    """
    fault_tolerance: Literal["none", "shrink"] = "none"
    """What happens when a rank dies. none: the run ends, and resumes from its last checkpoint when it is started again;
    shrink: the other ranks continue without it. That needs gossip or async_mean under Open MPI (its mpiexec with
    --with-ft ulfm, which --ranks adds), so a sweep on SLURM refuses it. On several hosts, also give mpiexec
    `--prtemca oob_tcp_keepalive_time 0`, or it ends the survivors eight minutes after a host is lost. It ends them at
    once if it sees a host's daemon die. If mpiexec's own host is lost, they last until TCP gives it up, about
    16 minutes on Linux. In both cases, the same command resumes from their last checkpoint.
    """

    @property
    def scales_loss(self) -> bool:
        """Whether the loss is scaled for the backward pass, so that small gradients do not underflow."""
        return self.precision == "float16"
