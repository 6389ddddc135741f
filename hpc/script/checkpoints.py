"""The checkpoints of a script. They are written, committed and verified like those of any run.

Every rank saves its own state. `shared.h5` holds the tensors of rank 0, and a rank's own file only those that differ
from them: a replicated model is stored once, while BatchNorm's statistics and the generators are stored for each rank.

The state of a script's objects is encoded as the plain values and tensors that a checkpoint can hold.
A tuple in the encoded form is always `(kind, content)`. Decoding builds only the types that are listed here.
"""

import json
import re
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import torch

from structlearn.hpc.files.checkpoints.manager import CheckpointManager, LoadedCheckpoint
from structlearn.hpc.files.checkpoints.repeats import tensor_digest
from structlearn.hpc.files.checkpoints.snapshot import flatten_storable
from structlearn.hpc.run_folder import CHECKPOINTS_DIR
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.runtime.path_checks import is_existing_folder
from structlearn.hpc.script.ranks import ScriptRanks
from structlearn.torch_utils.leaf_values import LEAF_DECODERS, encode_leaf
from structlearn.torch_utils.restore_state import get_python_rng_states, set_python_rng_states
from structlearn.torch_utils.state_tree import unflatten_state

KEEP: Final = 2
"""Number of checkpoints that are kept: the older one stands in if the newer one is damaged."""
_COLLECTIONS: Final[dict[str, type]] = {"Size": torch.Size, "tuple": tuple, "set": set, "frozenset": frozenset}


def save_checkpoint(run_dir: Path, ranks: ScriptRanks, epoch: int, state: dict[str, Any]) -> None:
    """Write a checkpoint. Collective. Its `step` counts the saves, so that names sort in the order of writing.

    Raises:
        TypeError: the state holds something that only pickle could store.
        RunError: a rank could not write. Older checkpoints are untouched.
    """
    skeleton, tensors = flatten_storable({name: encode_state(each, name) for name, each in state.items()})
    digests = {name: tensor_digest(tensor) for name, tensor in tensors.items()} if ranks.size > 1 else {}
    first = [_next_number(run_dir), epoch, digests] if ranks.rank == 0 else None
    number, epoch, shared = ranks.all_gather(first, "save a checkpoint")[0]
    own = {name: tensors[name] for name, digest in digests.items() if shared.get(name) != digest}
    manager, rank_state = _manager(run_dir, ranks), {"skeleton": json.dumps(skeleton), "tensors": own}
    manager.save(number, epoch, tensors, rank_state, repeats=manager.find_repeats(tensors, rank_state))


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
    # Not `glob`, which hides errors: the new checkpoint would get the number 1, and pass for the oldest.
    folder = run_dir / CHECKPOINTS_DIR
    paths = folder.iterdir() if is_existing_folder(folder) else ()
    numbers = (re.match(r"step-(\d+)", path.name) for path in paths)
    return 1 + max((int(found[1]) for found in numbers if found), default=0)


def get_rng_states() -> dict[str, Any]:
    """Return the states of the global generators: Python's, numpy's, and torch's on the CPU and the current GPU."""
    python_state, numpy_state = get_python_rng_states()
    states = {"random": python_state, "numpy": numpy_state, "torch": torch.get_rng_state()}
    return states | ({"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {})


def set_rng_states(states: Mapping[str, Any]) -> None:
    """Restore what :func:`get_rng_states` returned."""
    set_python_rng_states(states["random"], states["numpy"])
    torch.set_rng_state(states["torch"])
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(states["cuda"])


def encode_state(value: Any, path: str) -> Any:
    """Return a state as dicts, lists, tuples, plain values and tensors.

    Raises:
        TypeError: it holds something else that only pickle could store; names its path, which starts with `path`.
    """
    if value is None or type(value) in {bool, int, float, str}:
        return value
    if isinstance(value, torch.Tensor):
        if type(value).__name__ in {"DTensor", "ShardedTensor"}:
            raise TypeError(f"{path}: a sharded tensor cannot be saved; use torch.distributed.checkpoint for it")
        return value
    if isinstance(value, Mapping):
        return _encode_mapping(value, path)
    if isinstance(value, (list, deque, *_COLLECTIONS.values())):
        items = [encode_state(each, f"{path}/{index}") for index, each in enumerate(value)]  # type: ignore[arg-type,var-annotated]
        if isinstance(value, deque):
            return "deque", [items, value.maxlen]
        return next(((name, items) for name, kind in _COLLECTIONS.items() if isinstance(value, kind)), items)
    return _encode_leaf(value, path)


def _encode_mapping(value: Mapping[Any, Any], path: str) -> Any:
    if hasattr(value, "_metadata"):  # the versions of a model's modules, which load_state_dict reads
        return "module", [encode_state(dict(value), path), encode_state(value._metadata, path)]  # noqa: SLF001
    if not isinstance(value, Counter) and all(type(key) in {str, int} for key in value):
        return {key: encode_state(each, f"{path}/{key}") for key, each in value.items()}
    pairs = [[encode_state(key, path), encode_state(each, f"{path}/{key}")] for key, each in value.items()]
    return "Counter" if isinstance(value, Counter) else "dict", pairs


def _encode_leaf(value: Any, path: str) -> tuple[str, Any]:
    leaf = encode_leaf(value)
    if leaf is not None:
        return leaf
    raise TypeError(
        f"{path}: a {type(value).__name__} cannot be saved without pickle. Allowed: tensors, numpy arrays, numbers and "
        f"text, generators and objects with state_dict, in dicts, lists, tuples and sets"
    )


def decode_state(value: Any) -> Any:
    """Return the state that :func:`encode_state` was given. Subclasses of its containers come back as their bases."""
    if isinstance(value, dict):
        return {key: decode_state(each) for key, each in value.items()}
    if isinstance(value, list):
        return [decode_state(each) for each in value]
    if not isinstance(value, tuple):
        return value
    kind, content = value[0], decode_state(value[1])
    return _COLLECTIONS[kind](content) if kind in _COLLECTIONS else _DECODERS[kind](content)


def _decode_module(content: list[Any]) -> Any:
    state: Any = OrderedDict(content[0])
    state._metadata = content[1]  # noqa: SLF001
    return state


_DECODERS: Final[dict[str, Callable[[Any], Any]]] = {
    "module": _decode_module,
    "dict": dict,
    "Counter": lambda pairs: Counter(dict(pairs)),
    "deque": lambda content: deque(*content),
    **LEAF_DECODERS,
}
