"""The files that ``data.root`` names for images: tar shards and tables, by their suffix or by a pattern."""

import glob
import math
import re
from itertools import product
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError

SHARD_SUFFIXES: Final = (".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tbz2", ".tar.xz", ".txz", ".tar.zst")
"""Suffixes of tar files. Compressed ones are recognized in order to refuse them."""
MAX_PATTERN_FILES: Final = 100_000
_BRACES: Final = re.compile(r"\{(\d{1,18}\.\.\d{1,18}|[^{},]*(?:,[^{},]*)+)\}")


def is_shard(path: Path) -> bool:
    """Return whether a file's suffix is that of a tar file."""
    return path.name.lower().endswith(SHARD_SUFFIXES)


def is_pattern(root: Path) -> bool:
    """Return whether a path has wildcards or braces, and is not itself the name of a file."""
    return bool(re.search(r"[*?[]", str(root)) or _BRACES.search(str(root))) and not root.exists()


def expand_pattern(root: Path) -> list[Path]:
    """Return the files that a pattern names, sorted: ``*.tar``, ``train-{000..009}.tar``, ``{train,val}-*.tar``.

    Raises:
        ConfigError: the braces name a file that does not exist, or nothing matches.
    """
    pieces = _BRACES.split(str(root))
    spans = [re.fullmatch(r"(\d+)\.\.(\d+)", piece) if number % 2 else None for number, piece in enumerate(pieces)]
    choices = [
        range(int(span[1]), int(span[2]) + 1) if span else piece.split(",") if number % 2 else [piece]
        for number, (piece, span) in enumerate(zip(pieces, spans, strict=True))
    ]
    if not 0 < (count := math.prod(map(len, choices))) <= MAX_PATTERN_FILES:
        raise ConfigError(f"{root}: the braces name {count:,} files; give from 1 to {MAX_PATTERN_FILES:,}")
    widths = [len(span[1]) if span else 0 for span in spans]
    found, missing = set[Path](), []
    for words in product(*choices):
        name = "".join(str(word).zfill(width) for word, width in zip(words, widths, strict=True))
        matches = [name] if Path(name).is_file() else glob.glob(name, recursive=True)  # noqa: PTH207 - it is absolute
        files = [path for path in map(Path, matches) if path.is_file()]
        found.update(files)
        missing += [] if files else [name]
    if missing:
        which = f"{len(missing):,} of its {count:,} names, such as {missing[0]}" if count > 1 else "this pattern"
        raise ConfigError(f"{root}: no file matches {which}; correct it, or add the files")
    return sorted(found)
