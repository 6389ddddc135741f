"""The device of ``pytest --device`` in the programs of this folder."""

import os
from functools import cache

import torch


@cache
def place_tensors(local_rank: int) -> torch.device:
    """Put the tensors and models that the program creates from now on onto this rank's device, and return that."""
    if os.environ.get("PYTEST_DEVICE") != "cuda":
        return torch.device("cpu")
    import devices  # only then are these on the path
    import placement

    placement.install()
    placement.enabled = True
    return devices.rank_device(local_rank)
