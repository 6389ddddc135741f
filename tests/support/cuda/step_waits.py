"""A callback for runs on a device: it records where the host waits in ordinary steps, and stops the run once."""

import json
import signal
from collections import Counter

from devices import host_waits

from structlearn.hpc.comm.communicator import uses_nccl
from structlearn.hpc.engine import Engine


class StepWaits:
    """Appends a line to ``waits-RANK.jsonl`` in the run's folder when its process ends.

    A step is ordinary unless it is the first after a pause, which may build tables for new shapes.

    Args:
        stop_at: the step after which a rank sends itself a stop signal, unless the run was resumed.
    """

    def __init__(self, stop_at=None):
        self._stop_at, self._total, self._steps = stop_at, Counter(), 0
        self._waits, self._since_pause, self._nccl = Counter(), 0, False

    def on_train_start(self, context):
        self._first_step = context.step
        self._train_until_pause = Engine._train_until_pause

        def watched(engine, batches):
            self._since_pause = 0
            self._nccl = uses_nccl(engine.components.comm, engine.components.device)
            with host_waits() as self._waits:
                pause = self._train_until_pause(engine, batches)
            if self._since_pause > 1:
                self._total += self._waits
                self._steps += self._since_pause - 1
            return pause

        Engine._train_until_pause = watched

    def on_step_start(self, context):
        self._since_pause += 1
        if self._since_pause == 2:
            self._waits.clear()
        if context.step == self._stop_at and not self._first_step:
            signal.raise_signal(signal.SIGTERM)

    def on_train_end(self, context):
        Engine._train_until_pause = self._train_until_pause
        device = str(next(context.model.parameters()).device)
        found = {"device": device, "first_step": self._first_step, "steps": self._steps, "waits": self._total}
        with (context.run_dir / f"waits-{context.rank}.jsonl").open("a") as file:
            print(json.dumps(found | {"nccl": self._nccl}), file=file)
