"""Stands in for `requests` in the GCN script, which downloads Cora at every start and has no option for a path."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace


@contextmanager
def get(url: str, **_options: object) -> Iterator[SimpleNamespace]:
    """Answer with the local file that has the name at the end of the address."""
    with Path(Path(url).name).open("rb") as file:
        yield SimpleNamespace(raw=file)
