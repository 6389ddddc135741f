"""`read_files.json` in a run's folder: the files that the run has read, by the key that has led to them.

Each path is relative to the key's value, so that it stays true when the data move: `.` is that file or folder itself,
and `../val.bin` a file beside it. Consecutive shards are one pattern, such as `../train_{001..103}.bin`. A path is
absolute if a table names it so. Data without a `root` have the place in the working directory where a run finds them.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import Final

from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import READ_FILES_FILE

_MIN_FILES_IN_RANGE: Final = 4
_LAST_NUMBER: Final = re.compile(r"(.*?)(\d+)(\D*)", re.DOTALL)


def save_read_files(run_dir: Path, files: Mapping[str, Iterable[str]]) -> None:
    """Write what a new run has read. Raises OSError."""
    joined = {key: sorted(_join_ranges(paths)) for key, paths in files.items()}
    write_atomically(run_dir / READ_FILES_FILE, json.dumps(joined) + "\n", durable=False)


def load_read_files(run_dir: Path) -> dict[str, list[str]] | None:
    """Return what a run has read; None if its folder does not tell."""
    try:
        stored = json.loads((run_dir / READ_FILES_FILE).read_bytes())
        return {key: list(map(str, paths)) for key, paths in stored.items()}
    except OSError, ValueError, TypeError, AttributeError:
        return None


def _join_ranges(paths: Iterable[str]) -> Iterator[str]:
    """Yield the paths, with one pattern for those whose last numbers are consecutive and equally wide."""
    series: dict[tuple[str, int, str], list[int]] = {}
    for path in set(paths):
        if match := _LAST_NUMBER.fullmatch(path):
            before, number, after = match.groups()
            series.setdefault((before, len(number), after), []).append(int(number))
        else:
            yield path
    for (before, width, after), numbers in series.items():
        for _, pairs in groupby(enumerate(sorted(numbers)), key=lambda pair: pair[1] - pair[0]):
            words = [f"{number:0{width}}" for _, number in pairs]
            if len(words) >= _MIN_FILES_IN_RANGE:
                words = [f"{{{words[0]}..{words[-1]}}}"]
            yield from (before + word + after for word in words)
