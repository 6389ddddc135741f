"""Windows of 1,024 tokens that a rank's loader delivers in a second, beside a loop that reads one after the other.

The corpus is llm.c's shards, with more tokens than a start reads through. The files are sparse, so they take no room.
Slow storage is a mock: each call of `os.preadv` first sleeps for 8 ms, and any number of them can sleep at once, as on
a parallel file system with many disks. Without the mock, the windows come from the page cache, since each side has read
them once before.

The plain loop reads each window once, with its last target, and makes the same two tensors. It checks neither the ids
nor the files. In evaluation it reads a whole batch at once. Nothing trains meanwhile.
"""

import os
import resource
import struct
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table
from structlearn.hpc.config.sections.data import TokenFiles
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.startup.process_setup import keep_freed_memory

LENGTH, SHARDS, SHARD_TOKENS, HEADER_BYTES = 1024, 20, 100_000_000, 1024
DELAY_S = 0.008
WINDOWS = 4096
CASES = (
    ("training", 32, DELAY_S),
    ("training", 4, DELAY_S),
    ("evaluation", 4, DELAY_S),
    ("training", 32, 0.0),
    ("training", 4, 0.0),
)
"""The kind of batches, their size, and the delay of a read."""


def write_corpus(folder: Path) -> list[Path]:
    """Write shards whose ids are all 0. The first is for validation."""
    paths = [folder / f"web_{'train' if number else 'val'}_{number}.bin" for number in range(1 + SHARDS)]
    for path in paths:
        path.write_bytes(struct.pack("<3i", 20240520, 1, SHARD_TOKENS))
        os.truncate(path, HEADER_BYTES + 2 * SHARD_TOKENS)
    return paths


def plain_batches(descriptors: list[int], kind: str, batch_size: int) -> Iterator[Any]:
    """Yield random windows of the training shards, or consecutive ones of the validation shard."""
    generator = np.random.default_rng(0)
    for step in count():
        if kind == "evaluation":
            ids = np.empty(batch_size * LENGTH + 1, np.uint16)
            os.preadv(descriptors[0], [ids], HEADER_BYTES + 2 * step * batch_size * LENGTH)
            inputs, targets = ids[:-1].reshape(-1, LENGTH), ids[1:].reshape(-1, LENGTH)
        else:
            ids = np.empty((batch_size, LENGTH + 1), np.uint16)
            places = generator.integers([1, 0], [1 + SHARDS, SHARD_TOKENS // LENGTH], (batch_size, 2))
            for row, (shard, window) in zip(ids, places.tolist(), strict=True):
                os.preadv(descriptors[shard], [row], HEADER_BYTES + 2 * window * LENGTH)
            inputs, targets = ids[:, :-1], ids[:, 1:]
        yield torch.from_numpy(inputs.astype(np.int64)), torch.from_numpy(targets.astype(np.int64))


def windows_per_second(open_batches: Callable[[], Iterator[Any]], batches: int, delay_s: float) -> float:
    """Return the rate of some batches, from the request for the first one on."""
    preadv = os.preadv

    def slow_read(*arguments: Any) -> int:
        time.sleep(delay_s)
        return preadv(*arguments)

    with patch.object(os, "preadv", slow_read) if delay_s else nullcontext():
        start, source = time.perf_counter(), open_batches()
        windows = sum(len(inputs) for inputs, _ in islice(source, batches))
        return windows / (time.perf_counter() - start)


def peak_megabytes() -> float:
    """Return the largest resident memory of this process so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def main() -> None:
    """Measure, and print the table."""
    parser = make_parser(__doc__, rounds=5)
    parser.add_argument("--windows", type=int, default=WINDOWS, help="in a round; another number stores no result")
    options = parser.parse_args()
    torch.set_num_threads(1)
    lines = ["| batches | a read takes | loader | plain loop | ratio |", "|---|---|---|---|---|"]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        descriptors = [stack.enter_context(path.open("rb")).fileno() for path in write_corpus(Path(folder))]
        section = partial(TokenFiles, root=f"{folder}/web_train_*.bin", length=LENGTH, vocab_size=50304)
        dataset = load_dataset(section(), 0)
        megabytes_before = peak_megabytes()
        for kind, size, delay_s in CASES:
            loader = build_loader(dataset, section(batch_size=size), torch.device("cpu"), seed=0, rank=0, world_size=1)
            ours = partial(loader.training_batches, 0)
            if kind == "evaluation":
                ours = partial(loader.evaluation_batches, "valid", batch_size=size)
            batches = -(-options.windows // size)
            plain = partial(plain_batches, descriptors, kind, size)
            sides = {
                "loader": partial(windows_per_second, ours, batches, delay_s),
                # Its rate on slow storage is steady, and all windows would take half a minute.
                "plain": partial(windows_per_second, plain, -(-batches // 32) if delay_s else batches, delay_s),
            }
            if not delay_s:
                interleave(sides, 1)
            rates = interleave(sides, options.rounds)
            storage = f"{1000 * delay_s:g} ms" if delay_s else "page cache"
            cells = [*(format_median(each, ",.0f") for each in rates.values()), format_ratio(*rates.values())]
            lines.append(f"| {kind}, {size} windows | {storage} | {' | '.join(cells)} |")
        first_batches = ours()
        next(first_batches)
        threads, growth = threading.active_count(), peak_megabytes() - megabytes_before
    lines += ["", f"The process had {threads} threads while it read. Its peak memory grew by {growth:.0f} MB."]
    if options.windows == WINDOWS:
        publish_table("token_reads", "Windows of 1,024 tokens a second", lines)
    else:
        print("\n".join(lines))


if __name__ == "__main__":
    keep_freed_memory()  # as a rank does; for both sides
    main()
