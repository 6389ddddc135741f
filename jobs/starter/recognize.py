"""Recognize what a path holds (images, a table, a text, token ids or a script), and return the starting file for it."""

import os
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from structlearn.hpc.config.data_files.image_roots import expand_pattern, is_pattern, is_shard
from structlearn.hpc.config.data_files.locate import UNSUPPORTED_SUFFIXES, is_table, list_corpus_folder
from structlearn.hpc.config.data_files.plain_text import parse_encoding
from structlearn.hpc.config.data_files.token_shards import select_token_files
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.starter.for_data import digits_file, images_file, table_file, text_file, tokens_file
from structlearn.jobs.starter.for_script import is_python, script_file
from structlearn.jobs.starter.starter_file import StarterFile

_EXPECTED: Final = (
    "give a folder with a folder of images for each class, a table (such as .csv), a text (.txt), "
    "token ids (.bin, .npy, .ds) or a script (.py, .sh)"
)
_DATA_KINDS: Final = {"images": images_file, "tabular": table_file, "text": text_file, "tokens": tokens_file}
_TEXT_SUFFIXES: Final = frozenset({".txt", ".text", ".md", ""})
_IMAGE_PATH: Final = re.compile(r"\.(jpe?g|png|webp|bmp|tiff?|gif|ppm|avif)\b", re.IGNORECASE)
_NOTES: Final = re.compile(r"readme|licen[sc]e|notes?\b|[.~]", re.IGNORECASE)
_LINES_LOOKED_AT: Final = 200
_ARRAYS_LOOKED_AT: Final = 8
_MIN_CORPUS_RATIO: Final = 10
"""Tables, texts and images are taken for notes beside token files that are so many times as large."""
_IMAGE_ARRAYS: Final = frozenset({"data_batch_1.bin", "fine_label_names.txt"})
"""Files by which CIFAR's folders are known. Their .bin files would pass for token ids."""


def starter_for(path: Path | None, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for a path; without one, for the embedded digits.

    Args:
        path: what the user has.
        given: keys of the section `data` that the user has set. Its `name` overrules what the path looks like.

    Raises:
        RunError: the path holds nothing to train on, or it is ambiguous.
    """
    if path is None:
        return digits_file(given)
    if not path.exists() and not is_pattern(path):
        raise ConfigError(f"{path}: does not exist; {_EXPECTED}")
    if "name" in given:
        if str(given["name"]) not in _DATA_KINDS:
            raise ConfigError(f"--data.name: got {given['name']}; allowed with a path: {', '.join(_DATA_KINDS)}")
        return _DATA_KINDS[given["name"]](path, given)
    if _holds_tokens(path):
        return tokens_file(path, given)
    if path.is_dir():
        return _folder_file(path, given)
    kind = _kind_of_file(path, given) if path.is_file() else "images"
    if kind != "script":
        return _DATA_KINDS[kind](path, given)
    if given:
        raise ConfigError(f"--data.{next(iter(given))}: {path} is a script, which reads its own data; leave it out")
    return script_file(path)


def _holds_tokens(path: Path) -> bool:
    """Return whether a file, a folder or a pattern has token ids, and nothing else that could be meant."""
    entries = [path]
    if path.is_dir():
        entries = list_corpus_folder(path)
    elif is_pattern(path):
        entries = expand_pattern(path)
    files = select_token_files(entries)
    if not files:  # the reader of tokens says how to convert Arrow files, which no other reader takes
        return any(each.suffix == ".arrow" for each in entries) and not any(map(_may_be_other_data, entries))
    if any(map(_is_other_array, files[:_ARRAYS_LOOKED_AT])) or any(each.name in _IMAGE_ARRAYS for each in entries):
        return False
    lists = {file.with_suffix(".csv.gz") for file in files}  # dolma lists each shard's documents in such a table
    others = [each for each in entries if _may_be_other_data(each) and each not in lists]
    has_classes = any(each.is_dir() and _has_images_below(each) for each in entries)
    return _count_bytes(files) >= _MIN_CORPUS_RATIO * _count_bytes(others) and not has_classes


def _may_be_other_data(path: Path) -> bool:
    is_note = path.suffix == ".json" or _NOTES.match(path.name)
    return not is_note and (is_table(path) or is_shard(path) or bool(_IMAGE_PATH.search(path.name)))


def _count_bytes(files: Iterable[Path]) -> int:
    return sum(file.stat().st_size for file in files if file.is_file())


def _is_other_array(path: Path) -> bool:
    """Return whether NumPy's header shows something else than a sequence of ids, or rows of a type for tokens."""
    import numpy as np

    with suppress(OSError, ValueError):  # it has no such header
        array = np.lib.format.open_memmap(path, mode="r")
        has_rows_of_ids = array.ndim == 2 and array.dtype.name in {"uint16", "uint32"}
        return array.dtype.kind not in "iu" or not (array.ndim == 1 or has_rows_of_ids)
    return False


def _folder_file(folder: Path, given: Mapping[str, Any]) -> StarterFile:
    """Return the starting file for a folder: of images, of a file for each split, or with a single data file."""
    entries = sorted(each for each in folder.iterdir() if not _NOTES.match(each.name))
    files = [each for each in entries if is_table(each) and each.is_file()]
    training = [each for each in files if "train" in each.name.lower() or each.suffix == ".data"]
    kind = _kind_of_file((training or files)[0], given) if files else "images"
    if kind == "images":
        return images_file(folder, given)
    image_problem = ""
    if any(each.is_dir() or is_shard(each) for each in entries):
        try:
            return images_file(folder, given)  # the files may only describe the folders of classes
        except RunError as error:
            image_problem = str(error) if _has_images_below(folder) else ""
    alone = len(files) == 1 and not files[0].with_suffix(".test").exists()
    try:
        starter = _DATA_KINDS[kind](files[0] if alone else folder, given)
    except RunError as error:
        if not image_problem:
            raise
        raise ConfigError([image_problem, f"nor can the files beside the images be trained on: {error}"]) from None
    return replace(starter, to_do=f"the images are not used: {image_problem}") if image_problem else starter


def _has_images_below(folder: Path) -> bool:
    return any(_IMAGE_PATH.search(name) for _, _, names in os.walk(folder) for name in names)


def _kind_of_file(path: Path, given: Mapping[str, Any]) -> str:
    suffix = path.suffix.lower()
    if is_shard(path) or suffix in {".h5", ".hdf5"}:
        return "images"
    if suffix in {".npz", ".parquet", ".xlsx", *UNSUPPORTED_SUFFIXES}:  # the reader of tables says what to convert
        return "tabular"
    if is_python(path) or suffix in {".sh", ".bash"} or (not suffix and os.access(path, os.X_OK)):
        return "script"
    if not is_table(path) and suffix not in _TEXT_SUFFIXES:
        raise ConfigError(f"{path}: the kind of this file is not known; {_EXPECTED}, or set --data.name")
    from structlearn.hpc.data.tables.csv_dialect import first_characters

    encoding = parse_encoding(given.get("encoding", "utf-8"))
    lines = [line for line in first_characters(path, encoding).splitlines() if line.strip()][:_LINES_LOOKED_AT]
    if sum(bool(_IMAGE_PATH.search(line)) for line in lines) > len(lines) / 2 and _lists_images(path):
        return "images"
    return "text" if suffix in _TEXT_SUFFIXES and not _looks_like_table(lines) else "tabular"


def _lists_images(path: Path) -> bool:
    """Return whether there may be images beside a table that names some. Otherwise the names are just a column."""
    return any(each.is_dir() or _IMAGE_PATH.search(each.name) for each in path.parent.iterdir())


def _looks_like_table(lines: list[str]) -> bool:
    """Return whether nearly all lines have the same number of cells. Prose has commas and blanks, but few numbers."""
    numeric = sum(bool(re.search(r"\d", line)) for line in lines) >= 0.9 * (len(lines) - 1)
    for separator in (r"\t", r"[;|]\S", r",\S", *([r",", r";", r"\s+"] if numeric else [])):
        counts = Counter(len(re.findall(separator, line.strip())) for line in lines).most_common(1)
        if counts and counts[0][0] and counts[0][1] >= max(2, 0.9 * len(lines)):
            return True
    return False
