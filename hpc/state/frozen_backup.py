"""Lets the selected model share the memory of the frozen weights of a model on the CPU.

Frozen weights can still change: a callback unfreezes them, or `train()` unmerges an adapter. So their values are
written once to a file without a name, and are read back if that happens.
"""

import weakref
from collections.abc import Hashable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.hpc.files.checkpoints.repeats import tensor_digest
from structlearn.hpc.files.checkpoints.snapshot import to_array
from structlearn.hpc.methods.torch_state import is_dense
from structlearn.torch_utils.state_tree import view_key

MIN_BYTES: Final = 64 << 20
"""Frozen weights that are smaller in total are not shared."""


class _Saved(NamedTuple):
    tensor: Tensor
    """It is held so that no other tensor gets its address."""
    digest: str
    offset: int


class FrozenBackup:
    """The present values of a model's frozen parameters, on the disk of `folder`. Without room, nothing is shared."""

    def __init__(self, model: nn.Module, folder: Path) -> None:
        self._saved: dict[Hashable, _Saved] = {}
        frozen = [parameter.detach() for parameter in model.parameters() if not parameter.requires_grad]
        frozen = [tensor for tensor in frozen if is_dense(tensor) and tensor.is_cpu and tensor.dim() > 1]
        if sum(tensor.nbytes for tensor in frozen) < MIN_BYTES:
            return
        with suppress(OSError), ExitStack() as cleanup:
            self._file, saved = cleanup.enter_context(TemporaryFile(dir=folder)), {}
            for tensor in frozen:
                saved[view_key(tensor)] = _Saved(tensor, tensor_digest(tensor), self._file.tell())
                self._file.write(to_array(tensor).data)
            self._file.flush()
            self._saved = saved
            weakref.finalize(self, cleanup.pop_all().close)

    def shareable(self, state: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the entries of the model's state dict that still have the saved values, and so need no copy."""
        return {name: state[name] for name, saved in self._find(state) if tensor_digest(state[name]) == saved.digest}

    def restore_changed(self, state: dict[str, Any]) -> None:
        """Replace the shared entries of a state that have changed since, by copies with the saved values."""
        for name, saved in self._find(state):
            if tensor_digest(saved.tensor) != saved.digest:
                self._file.seek(saved.offset)
                content = bytearray(self._file.read(saved.tensor.nbytes))
                state[name] = torch.frombuffer(content, dtype=saved.tensor.dtype).view(saved.tensor.shape)

    def _find(self, state: Mapping[str, Any]) -> list[tuple[str, _Saved]]:
        keys = {name: view_key(value) for name, value in state.items() if self._saved and is_dense(value)}
        return [(name, self._saved[key]) for name, key in keys.items() if key in self._saved]
