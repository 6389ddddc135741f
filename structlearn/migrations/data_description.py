"""The description of a model's data, which checkpoints, exports and ``inherited.npz`` hold."""

from collections.abc import Mapping
from typing import Any


def upgrade_description(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a description with the dtype of the inputs, and with a `split`, which is empty if it is not known."""
    input_type = "int64" if data["task"] == "sequence" else "float32"  # only sequences had integers
    return {"input_type": input_type, "split": {}, **data}
