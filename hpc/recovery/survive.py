"""Continue a run without its lost ranks (``compute.fault_tolerance: shrink``).

The protocol, on each surviving rank:

1. A rank that notices a loss leaves the training loop with its state and revokes the communicator, so that all others
   notice it too.
2. ``comm.agree`` tells all survivors whether the attempt succeeded everywhere. If it did, the run is over.
3. They shrink the communicator, and retake the folder's lock if rank 0 was lost.
4. They all-gather their progress, and derive the same step to continue from.
5. They rebuild the components that depend on the set of ranks.
6. ``comm.agree`` confirms steps 3 to 5. If another rank was lost meanwhile, they repeat from step 3.
7. Only then does each rank apply the agreement, without communication, and re-enter the loop.

Resuming with a different number of ranks works the same way, except that here each rank keeps its own model. So one
rule divides epochs and steps in both cases. Rejected: repairing channels, sums and peers in place.
"""

import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from structlearn.hpc.comm.ulfm import Ulfm
from structlearn.hpc.engine import Engine
from structlearn.hpc.errors import RankTimeoutError
from structlearn.hpc.files.lock import alone_in
from structlearn.hpc.output import say
from structlearn.hpc.parts import Parts
from structlearn.hpc.recovery.resume import go_on
from structlearn.hpc.recovery.shrink import Shrunk, agree
from structlearn.hpc.reporting.progress import Shown
from structlearn.hpc.reporting.summary import summarise


class Survival:
    """One run on this rank, which continues if other ranks are lost.

    Args:
        engine: this rank's engine.
        rebuild: builds the components for the surviving ranks. Collective over them.
    """

    def __init__(self, engine: Engine, among: Callable[[Parts, Ulfm], Parts]) -> None:
        self._engine, self._among = engine, among
        self._lock = ExitStack()
        self._gone: list[object] = []
        """Exchanges from before a loss, kept because MPI may still access the messages that were in flight."""

    def attempt(self, shown: Shown) -> dict[str, Any] | None:
        """Train, and return the run's summary; or, on all remaining ranks alike, None if a rank was lost."""
        comm = self._engine.parts.comm
        summary = None
        try:
            how = self._engine.run(shown)
            summary = summarise(self._engine.parts, self._engine.state, how)
        except Exception as error:
            if not (isinstance(comm, Ulfm) and comm.lost(error)):
                raise
            comm.revoke()
        return summary if comm.agree("end the run", fine=summary is not None) else None

    def shrink(self) -> None:
        """Make the engine ready to continue with the remaining ranks. Collective over them."""
        began, engine = time.monotonic(), self._engine
        comm, exchange = engine.parts.comm, engine.parts.exchange
        assert isinstance(comm, Ulfm)
        exchange.let_go()
        self._gone.append(exchange)
        decided = None
        while decided is None:
            decided = self._decide(comm)
            if not comm.agree("go on without a lost rank", fine=decided is not None):
                decided = None
        parts, shrunk = decided
        go_on(engine, parts, shrunk, began)
        if parts.comm.rank == 0:
            say(f"structlearn: {_told(engine, shrunk)}", sys.stderr)

    def close(self) -> None:
        """Release the lock of the run's folder, at the end of the run."""
        self._lock.close()

    def _decide(self, before: Ulfm) -> tuple[Parts, Shrunk] | None:
        """Return the new components and the survivors' agreement, or None if another rank was lost."""
        engine, comm = self._engine, None
        try:
            comm = _less(before)
            if comm.started[0] != 0:  # the rank that had locked the folder is lost
                self._lock.close()
                self._lock.enter_context(alone_in(Path(engine.parts.config.run_dir), comm))
            state, exchange = engine.state, engine.parts.exchange
            shrunk = agree(before, comm, state.ended, exchange.made(state.taken), exchange, engine.parts.pruning)
            return self._among(engine.parts, comm), shrunk
        except Exception as error:
            if not before.lost(error):
                raise
            if comm is not None:
                comm.revoke()
            return None


def _less(before: Ulfm) -> Ulfm:
    comm = before.shrink()
    if comm.size == before.size:
        raise RankTimeoutError("messages between the ranks fail, though all of them are there")
    return comm


def _told(engine: Engine, shrunk: Shrunk) -> str:
    ranks = " and ".join(str(rank) for rank in shrunk.lost)
    many = len(shrunk.lost) > 1
    return (
        f"rank{'s' if many else ''} {ranks} {'are' if many else 'is'} lost, and {100 * shrunk.mass:.1f} % of the mass; "
        f"{engine.parts.comm.size} rank(s) go on at epoch {engine.state.place.epoch}, step {engine.state.place.step}"
    )
