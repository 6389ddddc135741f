"""Windows of token ids, which stay in their files. The characters of a text are cut in the same way."""

import zlib
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.data_files.dataset_metadata import split_sequences
from structlearn.hpc.config.data_files.token_files import open_tokens
from structlearn.hpc.config.data_files.token_shards import is_token_file, shards_by_split
from structlearn.hpc.config.data_files.unread_files import unread_files_note
from structlearn.hpc.config.sections.data import TokenFiles
from structlearn.hpc.data.custom.target_encoding import numbered_labels
from structlearn.hpc.data.dataset import RawDataset, TensorSamples
from structlearn.hpc.data.published.joined_tokens import JoinedTokens
from structlearn.hpc.data.reading.lazy_rows import LazyRows, row_blocks
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.tree_dataset import MAX_CLASSES
from structlearn.hpc.runtime.errors import ConfigError, RunError


def read_tokens(config: TokenFiles, files: Mapping[str, Path]) -> RawDataset:
    """Check all ids once, and return their windows. Raises RunError if a file is too short or has a wrong id."""
    shards = shards_by_split(files)
    largest, checksum, sizes, described = 0, 0, dict.fromkeys(shards, 0), []
    dtypes = set()
    for name, paths in shards.items():
        for path in paths:
            ids, position = open_tokens(path, config.dtype), 0
            for block in row_blocks(ids):
                _check_ids(block, position, path, config.vocab_size)
                largest, checksum = max(largest, int(block.max())), zlib.crc32(block.data, checksum)
                position += len(block)
            sizes[name] += position
            dtypes.add(ids.dtype.name)
        source = paths[0].name if len(paths) == 1 else f"{len(paths):,} shards, {paths[0].name} to {paths[-1].name}"
        described.append(f"{source} ({sizes[name]:,} {ids.dtype.name})")
    parts = {}
    for part, (name, span) in split_sequences(sizes).items():
        count = count_windows(files[name], len(span), config.length, f"tokens for {part!r}")
        parts[part] = lazy_windows(_window_reader(shards[name], config), span.start, count, config.length, checksum)
    test = parts.get("test") or parts["valid"].select(torch.arange(0, device="cpu"))
    labels = numbered_labels(config.vocab_size or largest + 1)
    note = f"data: token ids from {', '.join(described)}, with a vocabulary of {len(labels):,}"
    root = Path(config.root).expanduser()
    unread = unread_files_note(root, files.values(), is_token_file if root.is_file() else Path.exists)
    chosen = {"dtype": " and ".join(sorted(dtypes)), "vocab_size": len(labels)}
    return RawDataset(parts["train"], parts["valid"], test, labels, "sequence", (note, *unread), chosen=chosen)


def _window_reader(paths: list[Path], config: TokenFiles) -> Callable[[Indices], Indices]:
    if len(paths) == 1:
        return partial(_read_windows, open_tokens(paths[0], config.dtype), config.length)
    return partial(JoinedTokens(paths, config.dtype).read_windows, config.length)


def _check_ids(block: npt.NDArray[Any], position: int, path: Path, vocab_size: int | None) -> None:
    limit = vocab_size or MAX_CLASSES
    if block.min() >= 0 and block.max() < limit:
        return
    wrong = int(np.argmax((block < 0) | (block >= limit)))
    advice = "raise data.vocab_size, or check" if vocab_size and block[wrong] > 0 else "check"
    raise ConfigError(
        f"{path}: token {position + wrong:,} is {block[wrong]}, but the vocabulary has at most the ids 0 to "
        f"{limit - 1}; {advice} that the file was written as {block.dtype.name} (data.dtype)"
    )


def _read_windows(ids: npt.NDArray[Any], length: int, starts: Indices) -> Indices:
    windows: Indices = np.lib.stride_tricks.sliding_window_view(ids, length)[starts].astype(np.int64)
    return windows


def count_windows(path: Path, size: int, length: int, unit: str) -> int:
    """Return how many windows, each with its last target, fit into `size` tokens. Raises RunError if none does."""
    if size <= length:
        raise RunError(
            f"{path}: {size} {unit}, but one sample takes {length + 1} (data.length + 1); "
            f"lower data.length or use a longer text"
        )
    return (size - 1) // length


def lazy_windows(
    read: Callable[[Indices], Indices], start: int, count: int, length: int, checksum: int | None = None
) -> TensorSamples:
    """Return `count` consecutive windows from `start` on. `read` returns those that begin at some positions."""

    def rows_from(first: int) -> LazyRows:
        return LazyRows(lambda index: torch.from_numpy(read(first + length * index)), count, checksum)

    return TensorSamples(rows_from(start), rows_from(start + 1), is_fully_labelled=True)
