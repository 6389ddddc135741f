"""Where the ranks of torch.distributed find each other: a key-value store, and the groups made through it.

No default process group is initialized. The methods would take it for a DDP job, and it belongs to the user's code.
The exception is a sharded run, because FSDP2 needs one.
"""

import atexit
import ipaddress
import itertools
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final, Literal

import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.deadlines import call_with_deadline, rank_timeout

Library = Literal["nccl", "gloo"]

distributed: Any = torch.distributed  # its stubs lack the stores, and some builds of torch have none

_LOOPBACK: Final = "127.0.0.1"
_MAX_TIMEOUT_S: Final = 20 * 86400.0  # libraries count milliseconds in 32 bits
_LAUNCHER_CONNECTIONS: Final = itertools.count()
_JOIN_LABEL: Final = "meet at MASTER_ADDR"
_JOIN_POLL_S: Final = 0.01


@dataclass
class Rendezvous:
    """A rank's connection to the store. All ranks create their groups in the same order."""

    store: Any
    rank: int
    size: int
    one_machine: bool
    """Whether all ranks share a machine. The libraries then listen on loopback only."""
    deadline_s: float
    _groups: Iterator[int] = field(default_factory=itertools.count)
    _subgroups: Counter[str] = field(default_factory=Counter)

    def among(self, members: list[int]) -> Rendezvous:
        """Return the rendezvous of some ranks, this one among them."""
        name = f"ranks{members}"
        self._subgroups[name] += 1
        store = distributed.PrefixStore(f"{name}{self._subgroups[name]}", self.store)
        return Rendezvous(store, members.index(self.rank), len(members), self.one_machine, self.deadline_s)

    def create_group[T](
        self, library: Library, device: torch.device, first_use: Callable[[Any], T], limit_s: float
    ) -> T:
        """Create a process group, and return the result of its first use. Collective.

        Args:
            library: the group's backend.
            device: where its tensors are.
            first_use: called with the group. NCCL connects only in the first collective, which blocks.
            limit_s: deadline for all of this.
        """
        store = distributed.PrefixStore(f"group{next(self._groups)}", self.store)
        timeout = library_timeout(self.deadline_s)

        def create() -> T:
            if library == "gloo":
                return first_use(distributed.ProcessGroupGloo(store, self.rank, self.size, timeout))
            options = distributed.ProcessGroupNCCL.Options()
            options._timeout = timeout  # noqa: SLF001 - as init_process_group sets it
            torch.cuda.set_device(device)
            with torch.cuda.stream(torch.cuda.Stream(device)):  # if a kernel hangs, the default stream stays usable
                return first_use(distributed.ProcessGroupNCCL(store, self.rank, self.size, options))

        # torch's watchdog would kill the process after an error, even in a trial. `DeviceWatchdog` takes its place.
        # It must still run, to set the collectives' results; with blocking waits torch would not start it.
        variables = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_BLOCKING_WAIT": "0"}
        with _environment(variables | self._interface(library)):
            return call_with_deadline(create, f"start {library}", limit_s)

    def create_mesh(self, library: Library, device: torch.device, size: int) -> Any:
        """Start the default process group, and return the `DeviceMesh` of this rank's `size` neighbors. Collective."""
        from torch.distributed.device_mesh import DeviceMesh

        timeout = timedelta(seconds=min(self.deadline_s, _MAX_TIMEOUT_S))  # FSDP's waits have no other deadline
        with _environment(self._interface(library)):
            if not distributed.is_initialized():
                distributed.init_process_group(
                    library, store=distributed.PrefixStore("default", self.store), rank=self.rank, world_size=self.size,
                    timeout=timeout, device_id=device if library == "nccl" else None,
                )  # fmt: skip
                atexit.register(distributed.destroy_process_group)
            group, _ = distributed.new_subgroups(size, timeout=timeout)
        return DeviceMesh.from_group(group, device.type)

    def _interface(self, library: Library) -> dict[str, str]:
        name = f"{library.upper()}_SOCKET_IFNAME"
        return {name: os.environ.get(name, "lo")} if self.one_machine and sys.platform == "linux" else {}


def library_timeout(deadline_s: float) -> timedelta:
    """Return torch's own timeout. Ours must expire first, because its error names the operation."""
    return timedelta(seconds=min(2 * deadline_s + 60, _MAX_TIMEOUT_S))


def join_launcher_store(rank: int, size: int, deadline_s: float) -> Rendezvous:
    """Connect to the store of torchrun or a similar launcher, at MASTER_ADDR and MASTER_PORT. Collective."""

    def connect() -> Any:
        return next(distributed.rendezvous("env://", rank, size, timeout=library_timeout(deadline_s)))[0]

    # The store may outlive this process (--max-restarts), and the user's code may use it too.
    prefix = f"structlearn/{next(_LAUNCHER_CONNECTIONS)}"
    store = distributed.PrefixStore(prefix, call_with_deadline(connect, "reach MASTER_ADDR", deadline_s))
    attempt = call_with_deadline(lambda: _agree_on_attempt(store, rank, size, deadline_s), _JOIN_LABEL, deadline_s)
    one_machine = os.environ.get("LOCAL_WORLD_SIZE") == str(size)
    return Rendezvous(distributed.PrefixStore(f"attempt{attempt}", store), rank, size, one_machine, deadline_s)


def _agree_on_attempt(store: Any, rank: int, size: int, deadline_s: float) -> int:
    """Return a number that these ranks share, and that no earlier ranks had, wherever those were killed. Collective.

    1. Rank 0 draws the number. Every other rank draws a ticket, so it cannot read an answer to an earlier process.
    2. Rank 0 answers all tickets with the number, also those of dead processes.
    3. The others confirm it. Rank 0 keeps answering until all have.

    TORCHELASTIC_RESTART_COUNT would not do: each node's agent counts only the failures of its own workers.
    """
    if rank > 0:
        ticket = store.add("tickets", 1)
        attempt = int(store.get(f"answer{ticket}"))
        store.add(f"confirmed{attempt}", 1)
        return attempt
    attempt, answered, start = int(store.add("attempts", 1)), 0, time.monotonic()
    while store.add(f"confirmed{attempt}", 0) < size - 1:
        if time.monotonic() - start > deadline_s:
            raise rank_timeout(deadline_s, _JOIN_LABEL, deadline_s)
        tickets = store.add("tickets", 0)
        for ticket in range(answered + 1, tickets + 1):
            store.set(f"answer{ticket}", str(attempt))
        answered = tickets
        time.sleep(_JOIN_POLL_S)
    return attempt


def start_store(comm: Communicator, deadline_s: float, limit_s: float) -> Rendezvous:
    """Start a store on a free port of rank 0, and tell the others its address through ``comm``. Collective.

    Raises:
        OSError: on all ranks, if rank 0 cannot listen.
    """
    hosts, one_machine = comm.all_gather(socket.gethostname(), "start torch.distributed"), comm.local_size == comm.size
    store, told = None, dict[str, Any]()
    if comm.rank == 0:
        try:
            store, told = serve_store(deadline_s, one_machine=one_machine, one_hostname=len(set(hosts)) == 1)
        except (OSError, RuntimeError) as error:
            told = {"error": f"rank 0 cannot listen on {hosts[0]}: {error}"}
    address: dict[str, Any] = comm.all_gather(told, "hear the address of rank 0")[0]
    if "error" in address:
        raise OSError(address["error"])
    if store is None:
        store = connect_to_store(address, deadline_s, limit_s)
    return Rendezvous(store, comm.rank, comm.size, one_machine, deadline_s)


def serve_store(deadline_s: float, *, one_machine: bool, one_hostname: bool) -> tuple[Any, dict[str, Any]]:
    """Start a store on a free port, and return it with its address: ``host`` and ``port``."""
    listen_on = host = _LOOPBACK if one_machine else socket.gethostbyname(socket.gethostname())
    if ipaddress.ip_address(host).is_loopback and not (one_machine or one_hostname):
        listen_on, host = "", socket.gethostname()  # Debian's /etc/hosts: only the others know our address
    listener = socket.create_server((listen_on, 0), backlog=socket.SOMAXCONN)
    port = listener.getsockname()[1]
    store = distributed.TCPStore(
        listen_on or _LOOPBACK, port, is_master=True, timeout=library_timeout(deadline_s), wait_for_workers=False,
        master_listen_fd=listener.detach(),
    )  # fmt: skip
    return store, {"host": host, "port": port}


def connect_to_store(address: Mapping[str, Any], deadline_s: float, limit_s: float) -> Any:
    """Connect to the store of `serve_store`, within ``limit_s``."""
    host, port = address["host"], address["port"]
    return call_with_deadline(
        lambda: distributed.TCPStore(host, port, timeout=library_timeout(deadline_s)),
        f"reach rank 0 at {host}:{port}",
        limit_s,
    )


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
