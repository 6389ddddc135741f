"""Continue without a lost host, or end the run and name the host, long before ``compute.deadline_s``.

If the network splits, each side finds the other one lost, and both may still reach the run's folder. So a thread of
each rank does this:

1. It finds a host lost (``comm/host_links.py``), and waits a moment for others that were lost with it.
2. On the side with fewer ranks it waits longer. Of two equal sides, that with the lowest rank goes first.
3. It excludes the lost hosts' ranks from the folder. A rank that has been excluded exits here, or at its next write.
4. With ``fault_tolerance: shrink`` it tells MPI that these ranks have failed, and ``fault_tolerance.py`` takes over.
   Otherwise the lowest remaining rank writes the status, and all ranks exit.
"""

import atexit
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.comm.host_links import PROBE_EVERY_S, HostLinks
from structlearn.hpc.files.heartbeat import read_hosts
from structlearn.hpc.files.host_markers import clear_host_markers, describe_killed_host, marked_hosts, marking_host
from structlearn.hpc.files.run_lock import exclude_ranks
from structlearn.hpc.locks.fence import write_fence
from structlearn.hpc.recovery.hung_mpiexec import kill_open_mpi_launcher
from structlearn.hpc.run_folder import OutputLog, read_status
from structlearn.hpc.runtime.console import print_line, print_notice
from structlearn.hpc.runtime.errors import HostLostError

MIN_SILENCE_S: Final = 16.0
"""A link that is down for ten seconds is silent for up to 13."""
SILENCES_PER_DEADLINE: Final = 20
SETTLE_S: Final = 2.0 * PROBE_EVERY_S
"""Seconds within which all connections over a broken link time out."""
HEAD_START_S: Final = 8.0
"""Seconds for which a rank lets another one act first."""
_POLL_S: Final = 0.5


@contextmanager
def watching_hosts(
    run_dir: Path, comm: Communicator, deadline_s: float, end_run: Callable[[Exception], object]
) -> Iterator[None]:
    """Watch the other hosts, if there are any. Collective. `end_run` reports an error from any thread, and exits."""
    if comm.rank == 0:  # before the collective, after which the ranks create theirs
        clear_host_markers(run_dir)
    hosts = comm.all_gather(socket.gethostname(), "list the hosts")
    if len(set(hosts)) == 1 or sys.platform != "linux":
        yield
        return
    with closing(HostWatch(run_dir, comm, hosts, deadline_s, end_run)) as watch:
        try:
            with marking_host(run_dir):  # it ends first, or the others would take the closed links for a lost host
                yield
        except Exception as error:
            if comm.is_rank_failure(error):  # the library's error names no host, so let the thread report first
                watch.wait_for_report()
            raise


class HostWatch:
    """The thread of one rank. `hosts` has the host of each rank; see :func:`watching_hosts` for the rest."""

    def __init__(
        self,
        run_dir: Path,
        comm: Communicator,
        hosts: list[str],
        deadline_s: float,
        end_run: Callable[[Exception], object],
    ) -> None:
        self._run_dir, self._comm, self._end_run = run_dir, comm, end_run
        self._remaining = dict(enumerate(hosts))
        self._silence_s = max(MIN_SILENCE_S, deadline_s / SILENCES_PER_DEADLINE)
        self._links = HostLinks(comm, hosts, self._silence_s)
        self._began, self._closed = time.time(), threading.Event()
        self._thread = threading.Thread(target=self._watch, name="host watch", daemon=True)
        self._thread.start()
        atexit.register(self._end_launcher)  # early, so that it runs after the handlers of the user's code

    def wait_for_report(self) -> None:
        """Give the thread time to end the run, if it finds a host lost."""
        self._thread.join(SETTLE_S)
        if self._links.silent or self._links.ended:
            self._thread.join(SETTLE_S + 3 * HEAD_START_S)

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        self._thread.join(_POLL_S)

    def _end_launcher(self) -> None:
        """Keep mpiexec from waiting for a silent host. The rank that writes the status is the last with work to do."""
        status = read_status(self._run_dir)
        if self._links.silent and (status.get("host"), status.get("pid")) == (socket.gethostname(), os.getpid()):
            kill_open_mpi_launcher()

    def _watch(self) -> None:
        with closing(self._links):
            hidden = self._links.connect()
            if hidden and self._comm.rank == 0:
                print_notice(f"no TCP connection to {', '.join(hidden)}: a loss shows only after compute.deadline_s")
            while not self._closed.wait(_POLL_S):
                if not self._lost_ranks() or self._closed.wait(SETTLE_S):
                    continue
                lost = self._lost_ranks()
                if not self._links.silent and self._has_run_ended():
                    return
                if self._links.silent and not self._goes_first(lost) and self._closed.wait(HEAD_START_S):
                    return
                self._give_up(lost)

    def _lost_ranks(self) -> list[int]:
        self._links.poll()
        lost_hosts = self._links.silent | self._links.ended
        return [rank for rank, host in self._remaining.items() if host in lost_hosts]

    def _has_run_ended(self) -> bool:
        status = read_status(self._run_dir)
        return status.get("heartbeat", 0) >= self._began and status.get("state") != "running"

    def _goes_first(self, lost: list[int]) -> bool:
        if 2 * len(lost) == len(self._remaining):
            return min(self._remaining) not in lost
        return 2 * len(lost) < len(self._remaining)

    def _give_up(self, lost: list[int]) -> None:
        with suppress(OSError):  # ranks that continue exclude them again, and fail if they cannot
            exclude_ranks(self._run_dir, lost)
        lost_hosts = {self._remaining.pop(rank) for rank in lost}
        message = self._describe(lost_hosts)
        reports = self._comm.rank == min(self._remaining)
        if self._comm.mark_failed(lost):
            if reports:
                print_line(f"structlearn: {message}", OutputLog.unless_captured(self._run_dir))
                print_notice(message)
            return
        with write_fence(self._block_other_threads):  # a heartbeat would replace the final status
            if not reports:
                time.sleep(HEAD_START_S)
            elif 0 in lost and OutputLog.unless_captured(self._run_dir) is None:  # by a job on the lost host
                OutputLog(self._run_dir).write(f"structlearn: {message}\n")
            self._end_run(HostLostError(message))

    def _describe(self, hosts: set[str]) -> str:
        """Say what is known of the hosts that were given up. One that may be healthy is not called lost."""
        if self._links.ended:
            time.sleep(_POLL_S)  # a healthy host removes its markers just after its ranks have ended
        here, marked = socket.gethostname(), marked_hosts(self._run_dir)
        in_majority = len(set(self._remaining.values())) > len(hosts)
        writing = read_hosts(self._run_dir, active_within_s=self._silence_s)
        findings = []
        for host in sorted(hosts):
            if host in self._links.silent and host in writing and not in_majority:
                findings.append(f"hosts {here} and {host} both run, but have had no link for {self._silence_s:g} s")
            elif host in self._links.silent:
                findings.append(f"host {host} is lost: it has not answered {here} for {self._silence_s:g} s")
            elif host in marked:
                findings.append(describe_killed_host(host))
            else:
                findings.append(f"all ranks on host {host} have ended")
        return "; ".join(findings)

    def _block_other_threads(self) -> None:
        if threading.current_thread() is not self._thread:
            self._thread.join(4 * HEAD_START_S)
