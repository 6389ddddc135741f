"""The rendezvous of srun's tasks that have neither MPI nor MASTER_ADDR: rank 0 leaves its address in the run's folder.

A port computed from the job's id could be taken on a shared node, and SLURM's node names need not be host names.
"""

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.comm.deadlines import call_with_deadline, rank_timeout
from structlearn.hpc.comm.rendezvous import Rendezvous, connect_to_store, serve_store
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.machine.srun_step import SrunStep
from structlearn.hpc.run_folder import ADDRESS_FILE

_POLL_S: Final = 0.2


def join_step_store(step: SrunStep, run_dir: Path, rank: int, size: int, deadline_s: float) -> Rendezvous:
    """Start a store on rank 0, and connect the other tasks to it. Collective."""
    path = run_dir / ADDRESS_FILE.format(step=step.name)
    label = f"meet in {run_dir}, which all nodes must see"
    if rank > 0:
        store = connect_to_store(_wait_for_address(path, label, deadline_s), deadline_s, deadline_s)
        store.set(f"joined{rank}", "")
    else:
        store, address = serve_store(deadline_s, one_machine=step.one_node, one_hostname=step.one_node)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, json.dumps(address))
        try:
            call_with_deadline(lambda: store.wait([f"joined{other}" for other in range(1, size)]), label, deadline_s)
        finally:
            path.unlink(missing_ok=True)
    return Rendezvous(store, rank, size, step.one_node, deadline_s)


def _wait_for_address(path: Path, label: str, deadline_s: float) -> dict[str, Any]:
    until = time.monotonic() + deadline_s
    while time.monotonic() < until:
        with suppress(FileNotFoundError):
            if path in path.parent.iterdir():  # NFS would remember a failed attempt to open the file
                return dict(json.loads(path.read_text(encoding="utf-8")))
        time.sleep(_POLL_S)
    raise rank_timeout(deadline_s, label, deadline_s)
