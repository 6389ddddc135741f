"""A perceptron on an emulated device: its rank sleeps in each training step, as a host waits for its GPU."""

import time
from collections.abc import Sequence

from torch import nn

from structlearn import models
from structlearn.hpc.machine.launcher import detect_launch


def build(input_shape: tuple[int, ...], outputs: int, widths: Sequence[int], step_ms: Sequence[float]) -> nn.Module:
    """Return a perceptron whose forward pass in training takes ``step_ms[rank]`` milliseconds more."""
    launched = detect_launch()
    rank = (launched.rank or 0) if launched else 0
    if rank >= len(step_ms):
        raise ValueError(f"step_ms has {len(step_ms)} times, but there is a rank {rank}; give one for each rank")

    def wait(module: nn.Module, _inputs: object) -> None:
        if module.training:
            time.sleep(step_ms[rank] / 1000)

    network = models.build("mlp", input_shape, outputs, widths=widths)
    network.register_forward_pre_hook(wait)
    return network
