"""All frames as csv files."""

from collections.abc import Iterator

import pandas as pd

from structlearn.analysis.load import Records
from structlearn.analysis.table_writers import csv_text


def export_files(records: Records) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of a file for each frame, also an empty one. Numbers keep all their digits."""
    for name, frame in vars(records).items():
        if isinstance(frame, pd.DataFrame):
            yield f"{name}.csv", csv_text(frame, float_format=None).encode(errors="backslashreplace")
