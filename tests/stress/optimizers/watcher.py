"""The callback that saves what the plain loop needs, and interrupts a run."""

import copy
import os
import signal

import torch

STOP_VARIABLE = "STOP_AT_STEP"


class Watcher:
    """Writes a rank's first model and its batches into the run's folder."""

    def on_train_start(self, context):
        self.first, self.batches = copy.deepcopy(context.model.state_dict()), []

    def on_step_start(self, context):
        self.batches.append([tensor.clone().cpu() for tensor in context.batch])
        if context.step == int(os.environ.get(STOP_VARIABLE, "0")):
            os.kill(os.getpid(), signal.SIGTERM)

    def on_train_end(self, context):
        first = {name: tensor.cpu() for name, tensor in self.first.items()}
        torch.save((first, self.batches), context.run_dir / f"batches-{context.rank}.pt")
