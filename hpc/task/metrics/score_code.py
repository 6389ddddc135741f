"""The user's code behind each score, by which tables find a column that mixes two formulas.

Any edit of a score's module, or of the user's modules that it imports, counts, except in comments. Installed packages,
objects given to `structlearn.train`, a loss that the model returns, modules that are imported by a computed name, and
files that a metric reads are not seen.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TypedDict

from structlearn.hpc.code_copy.checksums import code_checksum
from structlearn.hpc.code_copy.scan import CodeScanner
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.runtime.object_names import OBJECT_PREFIX


class ScoreCode(TypedDict):
    """The import path of a function or class, and the name and checksum of its file and of those that this imports."""

    name: str
    files: list[list[str]]


def find_score_code(
    config: Config, origins: Mapping[str, str], loaded: Mapping[str, ScoreCode] | None = None
) -> dict[str, ScoreCode]:
    """Return the code of each score that the user's own files compute, by the score's name without its split.

    Args:
        config: the run.
        origins: as in `MetricSet`.
        loaded: by import path, the code that was loaded earlier from other versions of the files.
    """
    sections, known, found = config.custom_sections, dict(loaded or {}), {}
    for score, key in {"loss": "task" if config.task else "loss", **origins}.items():
        if key not in sections or sections[key].name.startswith(OBJECT_PREFIX):
            continue
        path = sections[key].name
        if path not in known:
            known[path] = read_score_code(path)
        if known[path]["files"]:
            found[score] = known[path]
    return found


def read_score_code(path: str) -> ScoreCode:
    """Return the code that this process would get for `module:name`. Files lack their folders, which may move."""
    scanner = CodeScanner(Path.cwd())
    scanner.scan([f"{path.partition(':')[0]}:"])
    files = [[file.name, code_checksum(file.name, content)] for file, content in scanner.contents.items()]
    return {"name": path, "files": sorted(files)}
