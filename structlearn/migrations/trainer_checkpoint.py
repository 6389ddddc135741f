"""The methods' state in a checkpoint of transformers' Trainer."""

from collections.abc import Mapping
from typing import Any


def upgrade_trainer_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state with `leads`, which is None if the checkpoint's model is the average, as it is today.

    It used to hold the training weights. Then `leads` has Schedule-Free's lead of each parameter that has one.
    """
    return {"leads": None, **state}
