"""A user's model. In a run that will be stopped, it is slow on rank 1."""

import os
import time

from torch import nn

import structlearn


def wait(module, inputs):
    if "STOP_AT" in os.environ and structlearn.rank() == 1:
        time.sleep(0.05)


def build():
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh(), nn.Linear(16, 10))
    model.register_forward_pre_hook(wait)
    return model
