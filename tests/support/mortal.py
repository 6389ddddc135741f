"""A rank that is killed by SIGKILL when it calls a method of the engine for the n-th time.

mpiexec --with-ft ulfm -n 4 python mortal.py CONFIG.yaml RUN_DIR RANK@CLASS.METHOD:CALL ...

With RANK!CLASS.METHOD:CALL its device runs out of memory instead.
"""

import os
import signal
import sys
from pathlib import Path

from structlearn.hpc.config.loading import load_config
from structlearn.hpc.rank import run_rank
from structlearn.hpc.runtime.stop_signals import StopRequest

RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])


def mortal(kind, method, call, *, full):
    """Let the call with this number be the last thing that the process does, or find the device's memory full."""
    before, calls = getattr(kind, method), 0

    def counting(*arguments, **keys):
        nonlocal calls
        calls += 1
        if calls == call and full:
            import torch

            if torch.cuda.is_initialized():
                torch.empty(2**50, dtype=torch.uint8, device="cuda")
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
        if calls == call:
            os.kill(os.getpid(), signal.SIGKILL)
        return before(*arguments, **keys)

    setattr(kind, method, counting)


if __name__ == "__main__":
    from structlearn.budget import StepPruner
    from structlearn.hpc.engine import Engine
    from structlearn.hpc.recovery.fault_tolerance import FaultTolerantRun
    from structlearn.hpc.reporting.reporter import Reporter

    with StopRequest(last=True) as stop:
        for word in sys.argv[3:]:
            who, where = word.replace("!", "@").split("@")
            name, call = where.split(":")
            kind, method = name.split(".")
            if int(who) == RANK:
                mortal(
                    {
                        "Engine": Engine,
                        "Reporter": Reporter,
                        "FaultTolerantRun": FaultTolerantRun,
                        "StepPruner": StepPruner,
                    }[kind],
                    method,
                    int(call),
                    full="!" in word,
                )
        config = load_config(Path(sys.argv[1]), ["--run_dir", sys.argv[2]])
        sys.exit(run_rank(config, stop, progress="none", as_json=True))
