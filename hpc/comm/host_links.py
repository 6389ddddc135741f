"""Idle TCP connections to the other hosts of a run, which show when a host is lost.

A host that loses its power or its network closes no connection, so MPI, gloo and NCCL wait for it as for a slow rank.
Here each rank connects to one rank of every other host, and the kernel sends keepalive probes. The other kernel answers
them, so a rank that is busy, suspended or holds the GIL is never taken for lost. No connection is accepted or read.

Rejected: heartbeats in the run's folder, which a host without its network may still write.
"""

import selectors
import socket
from contextlib import suppress
from typing import Final

from structlearn.hpc.comm.communicator import Communicator

PROBE_EVERY_S: Final = 1
_MAX_TIMEOUT_MS: Final = 2**31 - 1


class HostLinks:
    """This rank's connections. Creating it is collective.

    Args:
        comm: the ranks.
        hosts: the host of each rank.
        timeout_s: how long a host may leave the probes unanswered.
    """

    def __init__(self, comm: Communicator, hosts: list[str], timeout_s: float) -> None:
        self._timeout_ms = int(min(1e3 * timeout_s, _MAX_TIMEOUT_MS))
        self._selector = selectors.DefaultSelector()
        self._listener = socket.create_server(("", 0), backlog=socket.SOMAXCONN)
        self._untried_ports: dict[str, list[int]] = {}
        ports = comm.all_gather(self._listener.getsockname()[1], "connect the hosts")
        for host, port in zip(hosts, ports, strict=True):
            if host != hosts[comm.rank]:
                self._untried_ports.setdefault(host, []).append(port)
        self._local_rank = comm.local_rank
        self.silent: set[str] = set()
        """Hosts that do not answer. Their ranks may still run."""
        self.ended: set[str] = set()
        """Hosts that answer, but have no rank left."""

    def connect(self) -> list[str]:
        """Connect to the other hosts. Return those that a firewall or an unknown name hides: they are never lost."""
        hidden = []
        for host in self._untried_ports:
            try:
                self._connect_to_next_rank(host)
            except OSError:
                hidden.append(host)
        return hidden

    def poll(self) -> None:
        """Update :attr:`silent` and :attr:`ended`."""
        for key, _ in self._selector.select(0):
            host, link = key.data
            self._selector.unregister(link)
            try:
                with link, suppress(ConnectionResetError):  # a reset means only that this one rank has ended
                    link.recv(1)
                self._connect_to_next_rank(host)
            except ConnectionRefusedError:
                self.ended.add(host)
            except OSError:
                self.silent.add(host)

    def close(self) -> None:
        """Close the connections. To the other hosts, this rank has ended."""
        for key in self._selector.get_map().values():
            key.data[1].close()
        self._selector.close()
        self._listener.close()

    def _connect_to_next_rank(self, host: str) -> None:
        ports = self._untried_ports[host]
        while ports:
            port = ports.pop(self._local_rank % len(ports))  # spread over the listeners, whose backlogs are limited
            with suppress(ConnectionError):
                link = socket.create_connection((host, port), self._timeout_ms / 1e3)
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_EVERY_S)
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_EVERY_S)
                link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, self._timeout_ms)
                link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                self._selector.register(link, selectors.EVENT_READ, (host, link))
                return
        raise ConnectionRefusedError(host)
