"""All frames as csv files."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pandas as pd

from structlearn.analysis.table_writers import csv_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from structlearn.analysis.load import Records


def export_files(records: Records) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of a file for each frame, also an empty one. Numbers keep all their digits."""
    for name, frame in vars(records).items():
        if isinstance(frame, pd.DataFrame):
            yield f"{name}.csv", csv_text(frame, float_format=None).encode(errors="backslashreplace")
