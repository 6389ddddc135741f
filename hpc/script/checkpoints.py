"""The checkpoints of a script. They are written, committed and verified like those of any run.

Every rank saves its own state. `shared.h5` holds the tensors of rank 0, and a rank's own file only those that differ
from them: a replicated model is stored once, while BatchNorm's statistics and the generators are stored for each rank.
"""

import hashlib
import json
import re
from pathlib import Path
from typing import Any, Final

import torch

from structlearn.hpc.files.checkpoints.manager import CheckpointManager, LoadedCheckpoint
from structlearn.hpc.files.checkpoints.snapshot import flatten_storable
from structlearn.hpc.files.checkpoints.state_tree import unflatten_state
from structlearn.hpc.run_folder import CHECKPOINTS_DIR
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.script.ranks import ScriptRanks
from structlearn.hpc.script.script_state import decode_state, encode_state

KEEP: Final = 2
"""Number of checkpoints that are kept: the older one stands in if the newer one is damaged."""


def save_checkpoint(run_dir: Path, ranks: ScriptRanks, epoch: int, state: dict[str, Any]) -> None:
    """Write a checkpoint. Collective. Its `step` counts the saves, so that names sort in the order of writing.

    Raises:
        TypeError: the state holds something that only pickle could store.
        RunError: a rank could not write. Older checkpoints are untouched.
    """
    skeleton, tensors = flatten_storable({name: encode_state(each, name) for name, each in state.items()})
    tensors = {name: tensor.cpu() for name, tensor in tensors.items()}
    digests = {name: _digest(tensor) for name, tensor in tensors.items()} if ranks.size > 1 else {}
    first = [_next_number(run_dir), epoch, digests] if ranks.rank == 0 else None
    number, epoch, shared = ranks.all_gather(first, "save a checkpoint")[0]
    own = {name: tensors[name] for name, digest in digests.items() if shared.get(name) != digest}
    _manager(run_dir, ranks).save(number, epoch, tensors, {"skeleton": json.dumps(skeleton), "tensors": own})


def load_checkpoint(run_dir: Path, ranks: ScriptRanks) -> dict[str, Any] | None:
    """Return this rank's state from the newest intact checkpoint, on the CPU; None if there is none. Collective.

    Raises:
        RunError: all checkpoints are damaged, or another number of ranks has written them.
    """
    with torch.device("cpu"):  # the script may have set another default
        loaded = _manager(run_dir, ranks).load()
    if loaded is None:
        return None
    if loaded.rank_state is None:
        raise RunError(
            f"{run_dir / CHECKPOINTS_DIR}: written by {loaded.world_size} rank(s), but now there are {ranks.size}. "
            f"Start as many again, call job.load after init_process_group, or remove the folder to start over"
        )
    for message in loaded.skipped if ranks.rank == 0 else ():
        print_notice(message)
    return _rank_state(loaded)


def _rank_state(loaded: LoadedCheckpoint) -> dict[str, Any]:
    tensors = loaded.shared | loaded.rank_state["tensors"]
    return dict(decode_state(unflatten_state(json.loads(loaded.rank_state["skeleton"]), tensors)))


def _manager(run_dir: Path, ranks: ScriptRanks) -> CheckpointManager:
    return CheckpointManager(run_dir / CHECKPOINTS_DIR, ranks, "script", KEEP)


def _next_number(run_dir: Path) -> int:
    numbers = (re.match(r"step-(\d+)", path.name) for path in (run_dir / CHECKPOINTS_DIR).glob("step-*"))
    return 1 + max((int(found[1]) for found in numbers if found), default=0)


def _digest(tensor: torch.Tensor) -> str:
    content = tensor.contiguous().reshape(-1).view(torch.uint8).numpy().data if tensor.numel() else b""
    return f"{tensor.dtype} {list(tensor.shape)} {hashlib.sha256(content).hexdigest()[:32]}"
