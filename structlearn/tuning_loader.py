"""The only parser of a study's ``tuning.json``, and its inverse. Jobs, the analysis and the artifact share them."""

import json
from typing import Any

from structlearn.arguments.stored_json import from_json, to_json
from structlearn.arguments.tuning_file import TuningFile
from structlearn.migrations.tuning_json import (
    FORMAT_MARK,
    RunReader,
    UnknownFormatError,
    complete_cells,
    upgrade_tuning,
)

__all__ = ["UnknownFormatError", "encode_tuning_file", "parse_tuning_file"]


def parse_tuning_file(content: bytes | str, runs: RunReader | None = None) -> TuningFile:
    """Return a study's state.

    Args:
        content: the file's text.
        runs: reads from the runs' folders what the file lacks. Only a study that is to advance needs that.

    Raises:
        UnknownFormatError: a later release has written the file.
        ValueError: it is damaged.
    """
    try:
        tuning = from_json(TuningFile, upgrade_tuning(json.loads(content)))
        if runs is not None:
            complete_cells(tuning, runs)
    except (LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(error) from None
    return tuning


def encode_tuning_file(tuning: TuningFile) -> dict[str, Any]:
    """Return the file's JSON object."""
    values: dict[str, Any] = to_json(tuning) | FORMAT_MARK
    for stored, cell in zip(values["cells"], tuning.cells, strict=True):
        stored["edges"] = cell.edges
    return values
