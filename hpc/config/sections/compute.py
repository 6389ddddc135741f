"""The section ``compute``: devices, precision, threads and fault tolerance."""

from typing import Annotated, Literal

from structlearn.hpc.config.sections.durations import IN_SECONDS
from structlearn.methods.options import Count, Flag, Positive, section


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
