"""A slow link on one machine: the rate-limited loopback of a new network namespace. It needs root, `ip` and `tc`."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from structlearn.jobs.ranks.mpi_launch import find_mpiexec, mpiexec_command

MTU: Final = 1500
BURST_S: Final = 250e-6
"""The token bucket holds the traffic of this time, and at least two packets. So much of a transfer costs nothing."""
QUEUE_BYTES: Final = 64 << 20
"""More than TCP ever queues, so no packet is dropped."""
OVER_TCP: Final = {
    "OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo",
    "MPIR_CVAR_NOLOCAL": "1", "MPIR_CVAR_CH4_NETMOD": "ofi", "FI_PROVIDER": "tcp",
    "GLOO_SOCKET_IFNAME": "lo",
}  # fmt: skip
"""Makes Open MPI, MPICH and gloo send over the loopback instead of through shared memory."""
EVERY_SIDE: Final = {
    "OMP_NUM_THREADS": "1",
    "MALLOC_TRIM_THRESHOLD_": "2000000000", "MALLOC_MMAP_THRESHOLD_": "1000000000", "MALLOC_TOP_PAD_": "100000000",
}  # fmt: skip
"""One thread a rank, and an allocator that keeps freed memory. structlearn would set that up for itself only."""


def over_link(command: Sequence[str], mbit: int) -> list[str]:
    """Return a command line that runs `command` with a link of its own.

    Args:
        command: The program and its arguments.
        mbit: Megabits a second, for both directions together. 0: no limit.
    """
    variables = [f"{name}={value}" for name, value in (OVER_TCP | EVERY_SIDE).items()]
    burst = max(2 * (MTU + 14), round(mbit * 1e6 / 8 * BURST_S))  # 14: the Ethernet header
    limit = (
        f"ip link set lo mtu {MTU} && tc qdisc add dev lo root tbf rate {mbit}mbit burst {burst} limit {QUEUE_BYTES}"
    )
    script = f'ip link set lo up && {limit if mbit else "true"} && exec "$@"'
    return ["unshare", "--net", "sh", "-c", script, "sh", "env", *variables, *command]


def on_two_ranks(script: Path, *arguments: object) -> list[str]:
    """Return the command line that starts a Python script as two ranks."""
    return mpiexec_command(find_mpiexec(), 2, [sys.executable, str(script), *map(str, arguments)])


def loopback_bytes() -> int:
    """Return the bytes that have crossed the loopback that this process sees, headers included."""
    devices = Path("/proc/self/net/dev").read_text(encoding="ascii")
    (line,) = [line for line in devices.splitlines() if line.strip().startswith("lo:")]
    return int(line.partition(":")[2].split()[0])
