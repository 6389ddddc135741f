"""Continue a run without its lost ranks (``compute.fault_tolerance: shrink``).

The protocol, on each surviving rank:

1. A rank that notices a loss leaves the training loop with its state and revokes the communicator, so that all others
   notice it too.
2. ``comm.agree`` tells all survivors whether the attempt succeeded everywhere. If it did, the run is over.
3. They shrink the communicator, exclude the lost ranks from the folder, and take over its lock if rank 0 was lost.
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

from structlearn.hpc.comm.ulfm import UlfmCommunicator
from structlearn.hpc.engine import Engine
from structlearn.hpc.files.run_lock import exclude_ranks, lock_run_dir
from structlearn.hpc.recovery.resume import continue_with_survivors
from structlearn.hpc.recovery.survivor_agreement import SurvivorAgreement, agree_among_survivors
from structlearn.hpc.reporting.json_summary import summarize_run
from structlearn.hpc.reporting.progress_display import ProgressDisplay
from structlearn.hpc.runtime.console import format_count, print_line
from structlearn.hpc.runtime.errors import RankTimeoutError
from structlearn.hpc.state.components import Components


class FaultTolerantRun:
    """One run on this rank, which continues if other ranks are lost.

    Args:
        engine: this rank's engine.
        rebuild: builds the components for the surviving ranks. Collective over them.
    """

    def __init__(self, engine: Engine, rebuild: Callable[[Components, UlfmCommunicator], Components]) -> None:
        self._engine, self._rebuild = engine, rebuild
        self._lock = ExitStack()
        self._old_exchanges: list[object] = []
        """Exchanges from before a loss, kept because MPI may still access the messages that were in flight."""

    def attempt(self, display: ProgressDisplay) -> dict[str, Any] | None:
        """Train, and return the run's summary; or, on all remaining ranks alike, None if a rank was lost."""
        comm = self._engine.components.comm
        summary = None
        try:
            final_state = self._engine.run(display)
            summary = summarize_run(self._engine.components, self._engine.state, final_state)
        except Exception as error:
            if not (isinstance(comm, UlfmCommunicator) and comm.is_rank_failure(error)):
                raise
            comm.revoke()
        return summary if comm.agree("end the run", fine=summary is not None) else None

    def shrink(self) -> None:
        """Make the engine ready to continue with the remaining ranks. Collective over them."""
        began, engine = time.monotonic(), self._engine
        comm, exchange = engine.components.comm, engine.components.exchange
        assert isinstance(comm, UlfmCommunicator)
        exchange.abandon_communication()
        self._old_exchanges.append(exchange)
        decided = None
        while decided is None:
            decided = self._try_to_agree(comm)
            if not comm.agree("continue without a lost rank", fine=decided is not None):
                decided = None
        components, agreement = decided
        continue_with_survivors(engine, components, agreement, began)
        if components.comm.rank == 0:
            print_line(f"structlearn: {_describe_loss(engine, agreement)}", sys.stderr)

    def close(self) -> None:
        """Release the lock of the run's folder, at the end of the run."""
        self._lock.close()

    def _try_to_agree(self, before: UlfmCommunicator) -> tuple[Components, SurvivorAgreement] | None:
        """Return the new components and the survivors' agreement, or None if another rank was lost."""
        engine, comm = self._engine, None
        run_dir = Path(engine.components.config.run_dir)
        try:
            comm = _shrink_communicator(before)
            exclude_ranks(run_dir, set(before.original_ranks) - set(comm.original_ranks))
            if comm.original_ranks[0] != 0:  # the rank that had locked the folder is lost
                self._lock.close()
                self._lock.enter_context(lock_run_dir(run_dir, comm, takes_over=True))
            state, exchange = engine.state, engine.components.exchange
            agreement = agree_among_survivors(
                before,
                comm,
                state.completed_epochs,
                exchange.global_step(state.local_steps),
                exchange,
                engine.components.training,
            )
            return self._rebuild(engine.components, comm), agreement
        except Exception as error:
            if not before.is_rank_failure(error):
                raise
            if comm is not None:
                comm.revoke()
            return None


def _shrink_communicator(before: UlfmCommunicator) -> UlfmCommunicator:
    comm = before.shrink()
    if comm.size == before.size:
        raise RankTimeoutError("messages between the ranks fail, though all of them are there")
    return comm


def _describe_loss(engine: Engine, agreement: SurvivorAgreement) -> str:
    ranks = " and ".join(str(rank) for rank in agreement.lost)
    lost = f"ranks {ranks} are" if len(agreement.lost) > 1 else f"rank {ranks} is"
    progress = engine.state.progress
    return (
        f"{lost} lost, and {100 * agreement.mass:.1f} % of the mass; "
        f"{format_count(engine.components.comm.size, 'rank')} will continue at epoch {progress.epoch}, "
        f"step {progress.step}"
    )
