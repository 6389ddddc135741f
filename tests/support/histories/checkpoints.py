"""The checkpoints of a simulated run. They have the product's names and manifest, and a number in place of weights."""

import json
import shutil
import zlib
from typing import NamedTuple

from structlearn.hpc.run_folder import CHECKPOINTS_DIR, MANIFEST_FILE

TENSORS_FILE = "shared.h5"


class Checkpoint(NamedTuple):
    """A training after an epoch. `take` and `start` are those of its `Training`.

    Only a run of a grid of lengths has a `curve`.
    """

    epoch: int
    take: int
    start: int
    weights: int
    curve: dict | None = None


def checkpoint_path(run_dir, epoch):
    return run_dir / CHECKPOINTS_DIR / f"step-{10 * epoch:09}-epoch-{epoch:05}"


def is_whole(path):
    return (path / MANIFEST_FILE).exists() and (path / TENSORS_FILE).exists()


def has_manifest(run_dir):
    return any((run_dir / CHECKPOINTS_DIR).glob(f"step-*/{MANIFEST_FILE}"))


def save_checkpoint(run_dir, checkpoint, marks=None):
    """Write a checkpoint, with the manifest last. Those of later epochs are from an earlier attempt, and go."""
    path, content = checkpoint_path(run_dir, checkpoint.epoch), json.dumps(checkpoint)
    for other in path.parent.glob("step-*"):
        if other >= path:
            shutil.rmtree(other)
    path.mkdir(parents=True)
    (path / TENSORS_FILE).write_text(content)
    tensors = {"answer/weight": {"crc32": checkpoint.weights}}
    manifest = {"files": {TENSORS_FILE: {"size": len(content), "tensors": tensors}}} | (marks or {})
    checksum = zlib.crc32(json.dumps(manifest, sort_keys=True).encode())
    (path / MANIFEST_FILE).write_text(json.dumps({"manifest": manifest, "crc32": checksum}))


def load_checkpoint(run_dir):
    """Return the newest checkpoint that has all its files, as a real run would; None if there is none."""
    newest = max(filter(is_whole, (run_dir / CHECKPOINTS_DIR).glob("step-*")), default=None)
    return newest and Checkpoint(*json.loads((newest / TENSORS_FILE).read_text()))
