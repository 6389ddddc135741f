"""The epoch at which a start of a run pauses, in a sweep with successive halving.

A job tells it to the ranks in their environment. It is no part of the configuration or of the run's folder: the run
keeps its identity and its schedule, and ``structlearn train`` by hand takes it to its end.
"""

import os
from collections.abc import Mapping
from typing import Any, Final

from structlearn.hpc.errors import ConfigError

VARIABLE: Final = "STRUCTLEARN_RUNG"
RUNG: Final = "rung"
"""``ended_by`` of a run that is paused, in its record and its status; its state is ``stopped``."""


def asked_rung() -> int:
    """Return the number of epochs after which this process is to pause; 0: none. Raises ConfigError."""
    text = os.environ.get(VARIABLE) or "0"
    if not text.isdecimal():
        raise ConfigError(f"{VARIABLE}: got {text!r}, not a number of epochs; jobs set it themselves, so unset it")
    return int(text)


def paused_at(status: Mapping[str, Any]) -> int:
    """Return the epochs that a paused run has trained, by its status; 0 if it is not paused."""
    return int(status.get("epoch", 0)) if status.get("ended_by") == RUNG else 0
