"""Tabular data: csv, JSON, xlsx, parquet and npz files, parsed and encoded as model inputs."""

from pathlib import Path


def read_path_table(path: Path, encoding: str | None = None) -> dict[str, list[str]]:
    """Read a table of image paths as text, by column. Images without such a table need no pandas."""
    from structlearn.hpc.data.tables.table_file import read_text_columns

    return read_text_columns(path, encoding)
