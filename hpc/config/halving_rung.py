"""The epoch at which a run pauses in a sweep with successive halving.

A job passes it to the ranks in an environment variable. It is not part of the configuration or the run folder: the run
keeps its identity and its schedule, and running ``structlearn train`` by hand trains it to the end.
"""

import os
from collections.abc import Mapping
from typing import Any, Final

from structlearn.hpc.runtime.errors import ConfigError

RUNG_VARIABLE: Final = "STRUCTLEARN_RUNG"
ENDED_BY_RUNG: Final = "rung"
"""``ended_by`` in the record and status of a paused run, whose state is ``stopped``."""


def requested_rung() -> int:
    """Return the number of epochs after which this process should pause, or 0 for no pause. Raises ConfigError."""
    text = os.environ.get(RUNG_VARIABLE) or "0"
    if not text.isdecimal():
        raise ConfigError(f"{RUNG_VARIABLE}: got {text!r}, not a number of epochs; jobs set it themselves, so unset it")
    return int(text)


def paused_epoch(status: Mapping[str, Any]) -> int:
    """Return the number of epochs that a paused run has trained, given its status; 0 if it is not paused."""
    return int(status.get("epoch", 0)) if status.get("ended_by") == ENDED_BY_RUNG else 0
