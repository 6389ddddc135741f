"""A user's callback and optimizer. With STOP_AT in the environment, they ask for a stop at that step."""

import os
import signal

import torch

import structlearn


def stop_if_due(step):
    if str(step) == os.environ.get("STOP_AT"):
        os.kill(os.getpid(), signal.SIGTERM)  # as a preemption does


class StopOnce(structlearn.Callback):
    def on_step_end(self, context):
        stop_if_due(context.step)


class AdamW(torch.optim.AdamW):
    """For runs that share their beginning, which a callback would prevent."""

    def step(self):
        super().step()
        stop_if_due(int(next(iter(self.state.values()))["step"]))
