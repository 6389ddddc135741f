"""A rank's private memory on data of one and of ten times the size.

Each run is a process of its own, which trains a tiny model for a few steps, evaluates and writes a checkpoint. Its
anonymous memory is read every 10 ms, on Linux. Pages of files do not count: ranks share them, and the kernel can drop
them. The data are written to a temporary folder.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import h5py
import numpy as np
import torch

from benchmarks.measure import format_table, publish_table

MODULE, WIDTH, TIME_LIMIT_S = "benchmarks.training.data_memory", 1000, 1800
NARROW_WIDTH = 100
CASES = {
    "npy": (f"{MODULE}:arrays", "x.npy"),
    "narrow": (f"{MODULE}:narrow_rows", "x.npy"),
    "hdf5": (f"{MODULE}:arrays", "x.h5"),
    "dataset": (f"{MODULE}:Windows", "train.bin"),
    "tokens": ("tokens", "train.bin"),
    "text": ("text", "all.txt"),
}


def arrays(root: str) -> tuple[Any, Any]:
    """Return rows that are in a file, and their classes."""
    rows = np.load(root, mmap_mode="r") if root.endswith(".npy") else h5py.File(root)["x"]
    return rows, np.arange(len(rows)) % 10


def narrow_rows(root: str) -> tuple[Any, Any]:
    """Return the same file as rows of 400 bytes, and their classes."""
    rows = np.load(root, mmap_mode="r").reshape(-1, NARROW_WIDTH)
    return rows, np.arange(len(rows)) % 10


class Windows:
    """A map-style dataset of (tokens, next tokens) from a memory-mapped file."""

    def __init__(self, root: str, length: int = 2048) -> None:
        self.ids, self.length = np.memmap(root, np.uint16, "r"), length

    def __len__(self) -> int:
        return (len(self.ids) - 1) // self.length

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        window = torch.from_numpy(self.ids[index * self.length :][: self.length + 1].astype(np.int64))
        return window[:-1], window[1:]


def model(input_shape: tuple[int, ...], outputs: int) -> torch.nn.Module:
    """Return a single layer, for rows or for tokens."""
    width = input_shape[0]
    layer = torch.nn.Linear(width, outputs) if width in {WIDTH, NARROW_WIDTH} else torch.nn.Embedding(outputs, outputs)
    return torch.nn.Sequential(layer)


def write_data(path: Path, megabytes: int) -> None:
    """Write one random megabyte, so many times."""
    rng = np.random.default_rng(0)
    if path.suffix in {".bin", ".txt"}:
        letters = rng.integers(ord("a"), ord("z"), 10**6, np.uint8 if path.suffix == ".txt" else np.uint16)
        path.write_bytes(letters.tobytes()[: 10**6] * megabytes)
        return
    rows = np.tile(rng.random((10**6 // 4 // WIDTH, WIDTH), np.float32), (megabytes, 1))
    if path.suffix == ".npy":
        np.save(path, rows)
    else:
        with h5py.File(path, "w") as file:
            file["x"] = rows


def peak_megabytes(case: str, megabytes: int) -> float:
    """Return the peak of a run's private memory."""
    name, file_name = CASES[case]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, file_name)
        write_data(path, megabytes)
        command = [sys.executable, "-m", "structlearn.jobs", "train", "--run_dir", f"{folder}/run"]
        command += ["--steps", "5", "--data", json.dumps({"name": name, "root": str(path), "batch_size": 8})]
        command += ["--model.name", f"{MODULE}:model", "--evaluation.samples", "16", "--compute.device", "cpu"]
        command += ["--optimizer.name", "sgd"]
        peak, deadline = 0, time.monotonic() + TIME_LIMIT_S
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as run:
            while run.poll() is None and time.monotonic() < deadline:
                found = re.search(r"RssAnon:\s+(\d+)", Path(f"/proc/{run.pid}/status").read_text())
                peak = max(peak, int(found[1]) if found else 0)
                time.sleep(0.01)
            run.kill()
        if run.returncode:
            raise subprocess.CalledProcessError(run.returncode, command)
    return peak * 1024 / 1e6


def main() -> None:
    """Measure each kind of data at both sizes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=100, help="the smaller size")
    parser.add_argument("--only", nargs="+", choices=CASES)
    arguments = parser.parse_args()
    small, large = arguments.megabytes, 10 * arguments.megabytes
    lines = [f"| data | at {small} MB | at {large} MB | growth over the larger file's size |", "|---|---|---|---|"]
    for case in arguments.only or CASES:
        low, high = peak_megabytes(case, small), peak_megabytes(case, large)
        lines.append(f"| {case} | {low:.0f} | {high:.0f} | {(high - low) / large:.3f} |")
        print(lines[-1], flush=True)
    title = "Peak private memory of a rank, in MB"
    if arguments.only:
        print(format_table(title, lines))
    else:
        publish_table("data_memory", title, lines)


if __name__ == "__main__":
    main()
