"""All frames as csv files."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pandas as pd

from structlearn.analysis.sheets import csv_text

if TYPE_CHECKING:
    from pathlib import Path

    from structlearn.analysis.load import Records


def write(records: Records, folder: Path) -> None:
    """Write each frame that has rows as `NAME.csv`."""
    for name, frame in vars(records).items():
        if isinstance(frame, pd.DataFrame) and len(frame):
            (folder / f"{name}.csv").write_text(csv_text(frame), encoding="utf-8", errors="replace")
