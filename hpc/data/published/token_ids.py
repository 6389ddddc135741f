"""A corpus of token ids, which stay in their files.

A small corpus is read through at each start, to check its ids and for its checksum. A large one is not: its ids are
checked when a batch is read, and its checksum covers the size and some pieces of each file. Names and times of the
files are left out, because a copy on another machine is the same corpus.
"""

import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import torch

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.data_files.dataset_metadata import split_sequences
from structlearn.hpc.config.data_files.token_files import read_token_layout
from structlearn.hpc.config.data_files.token_shards import is_token_file, shards_by_split
from structlearn.hpc.config.data_files.token_side_files import SIDE_SUFFIXES
from structlearn.hpc.config.data_files.unread_files import unread_files_note
from structlearn.hpc.config.sections.data import TokenFiles
from structlearn.hpc.data.custom.target_encoding import numbered_labels
from structlearn.hpc.data.dataset import RawDataset
from structlearn.hpc.data.published.joined_tokens import JoinedTokens, Shard
from structlearn.hpc.data.published.token_windows import count_windows, lazy_windows
from structlearn.hpc.data.reading.overlapped_reads import map_overlapped

MAX_SMALL_TOKENS: Final = 1 << 26
"""A corpus with more tokens in all its splits is large. Stored runs depend on it, by their checksum and order."""


def read_tokens(
    config: TokenFiles,
    files: Mapping[str, Path],
    outputs: int | None = None,
    comm: Communicator | None = None,
    report: Callable[[str], None] = lambda _: None,
) -> RawDataset:
    """Return the windows of a corpus.

    Args:
        config: the section ``data``.
        files: its files.
        outputs: the vocabulary of the model that has begun to train, if any. A large corpus is not searched for it.
        comm: ranks that all call this, and share such a search.
        report: called before it.

    Raises:
        RunError: a file is too short or has a wrong id.
    """
    layouts = {
        name: map_overlapped(partial(read_token_layout, dtype=config.dtype), paths)
        for name, paths in shards_by_split(files).items()
    }
    sizes = {name: sum(layout.tokens for layout in layouts[name]) for name in layouts}
    is_large = sum(sizes.values()) > MAX_SMALL_TOKENS
    vocab_size = config.vocab_size or (outputs if is_large else None)
    splits = {name: JoinedTokens(layouts[name], vocab_size) for name in layouts}
    shards = [shard for split in splits.values() for shard in split.shards]
    if is_large:
        checksum = zlib.crc32(str([shard.digest for shard in shards]).encode())
        if vocab_size is None:
            report(f"data: reading all {sum(sizes.values()):,} tokens for their largest id; data.vocab_size saves that")
            vocab_size = _largest_id(shards, comm) + 1
    else:
        largest, checksum = _read_through(shards)
        vocab_size = vocab_size or largest + 1
    for shard in shards:  # a file may still change
        shard.vocab_size = vocab_size
    parts = {}
    for part, (name, span) in split_sequences(sizes).items():
        count = count_windows(files[name], len(span), config.length, f"tokens for {part!r}")
        read = partial(splits[name].read_windows, config.length)
        parts[part] = replace(lazy_windows(read, span.start, count, config.length, checksum), is_large=is_large)
    test = parts.get("test") or parts["valid"].select(torch.arange(0, device="cpu"))
    note = f"data: token ids from {', '.join(map(_describe, splits.values()))}, with a vocabulary of {vocab_size:,}"
    root = Path(config.root).expanduser()
    unread = unread_files_note(root, files.values(), is_token_file if root.is_file() else _is_no_side_file)
    chosen = {"dtype": " and ".join(sorted({shard.layout.dtype.name for shard in shards})), "vocab_size": vocab_size}
    labels = numbered_labels(vocab_size)
    return RawDataset(parts["train"], parts["valid"], test, labels, "sequence", (note, *unread), chosen=chosen)


def _is_no_side_file(path: Path) -> bool:
    return path.exists() and path.suffix not in SIDE_SUFFIXES


def _describe(split: JoinedTokens) -> str:
    first, last = split.shards[0].layout, split.shards[-1].layout
    source = first.path.name
    if len(split.shards) > 1:
        source = f"{len(split.shards):,} shards, {first.path.name} to {last.path.name}"
    return f"{source} ({len(split):,} {last.dtype.name})"


def _read_through(shards: Iterable[Shard]) -> tuple[int, int]:
    """Check all ids, and return the largest one and their checksum."""
    largest, checksum = 0, 0
    for shard in shards:
        for block in shard.blocks():
            largest, checksum = max(largest, int(block.max())), zlib.crc32(block.data, checksum)
    return largest, checksum


def _largest_id(shards: Iterable[Shard], comm: Communicator | None) -> int:
    """Return the largest id. Each rank reads a part of each file. Collective."""
    share = (0, 1) if comm is None else (comm.rank, comm.size)
    largest = 0
    for shard in shards:
        largest = max([largest, *(int(block.max()) for block in shard.blocks(*share))])
        if comm is not None:  # after each file, so that a slow rank does not fall behind by more than a deadline
            largest = max(comm.all_gather(largest, "find the largest token id"))
    return largest
