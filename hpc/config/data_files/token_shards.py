"""Divide numbered files of token ids into splits."""

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from structlearn.hpc.config.data_files.token_side_files import SIDE_SUFFIXES
from structlearn.hpc.runtime.errors import ConfigError

USUAL_SUFFIXES: Final = (".bin", ".npy")
TOKEN_SUFFIXES: Final = (*USUAL_SUFFIXES, ".ds")
"""The suffixes by which token files are found among others. Their content decides how they are read."""
_NOTE_SUFFIXES: Final = (*SIDE_SUFFIXES, ".loss", ".json", ".yaml", ".md", ".txt", ".pkl", ".py", ".csv", ".csv.gz")


def is_token_file(path: Path) -> bool:
    """Return whether a path is a visible file with the suffix of token ids."""
    return path.suffix.lower() in TOKEN_SUFFIXES and not path.name.startswith(".") and path.is_file()


def select_token_files(paths: Iterable[Path]) -> list[Path]:
    """Return the .bin and .npy files, or else the .ds files. Together they may be one corpus under two names."""
    files = sorted(filter(is_token_file, paths))
    return [path for path in files if path.suffix.lower() in USUAL_SUFFIXES] or files


def select_other_files(paths: Iterable[Path]) -> list[Path]:
    """Return the files that may hold a corpus under any suffix: all but hidden ones, indices and notes."""
    visible = (path for path in paths if not path.name.startswith("."))
    return sorted(path for path in visible if not path.name.lower().endswith(_NOTE_SUFFIXES) and path.is_file())


def assign_shards(
    root: Path, files: Sequence[Path], split_words: Mapping[str, Sequence[str]], *, are_chosen: bool
) -> dict[str, Path]:
    """Return files under the keys `train`, `train.1`, ..., `valid`, ..., in the order of their numbers.

    A word in a file's name or folder gives its split. If no file is named for training, those without such a word are.

    Args:
        root: the folder or pattern, for messages.
        files: the files; at least one.
        split_words: the words of each split.
        are_chosen: whether the user has named them. Otherwise the names of a split may differ only in their numbers.

    Raises:
        ConfigError: there are no training files, or they may belong to several data sets.
    """
    base = os.path.commonpath([path.parent for path in files])
    splits: dict[str, list[Path]] = defaultdict(list)
    for path in sorted(files, key=lambda path: re.sub(r"\d+", lambda digits: digits[0].zfill(20), str(path))):
        words = set(re.findall("[a-z]+", str(path.relative_to(base)).lower()))
        named = [split for split, names in split_words.items() if words.intersection(names)]
        if len(named) > 1:
            raise ConfigError(f"data.root: {path} has the words of two splits in its name; rename it")
        splits[named[0] if named else ""].append(path)
    if not splits.setdefault("train", splits[""]):
        raise ConfigError(f"data.root: {root} has no file of token ids to train on, only such as {files[0].name}")
    found: dict[str, Path] = {}
    for split in split_words:
        series = sorted({re.sub(r"\d+(?![a-zA-Z\d])", "*", path.name) for path in splits[split]})
        if len(series) > 1 and not are_chosen:
            raise ConfigError(
                f"data.root: {root} has several series of files for {split!r}: {', '.join(series[:5])}; choose them "
                f"with a pattern, such as '{splits[split][0].with_name(series[0])}'"
            )
        found |= {f"{split}.{number}" if number else split: path for number, path in enumerate(splits[split])}
    return found


def shards_by_split(files: Mapping[str, Path]) -> dict[str, list[Path]]:
    """Group the result of :func:`assign_shards` by split."""
    splits: dict[str, list[Path]] = {}
    for key, path in files.items():
        splits.setdefault(key.partition(".")[0], []).append(path)
    return splits
