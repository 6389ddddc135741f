"""Copies of the selected model, outside the memory that training uses.

That of a model on a GPU is on the host. That of a large model on the CPU is in a temporary file in the run's folder.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn

from structlearn.hpc.files.checkpoints.mapped_tensors import MappedFile, release_pages
from structlearn.hpc.files.checkpoints.repeats import tensor_digest
from structlearn.hpc.methods.torch_state import copy_to_host, gather_to_host, host_copy, is_dense
from structlearn.hpc.state.components import Components
from structlearn.rebuild.pruned_shape import tied_names
from structlearn.torch_utils.state_tree import materialize, without_unstorable_metadata

MIN_BYTES: Final = 64 << 20
"""The copy of a smaller model stays in memory."""


def _is_large_on_cpu(model: nn.Module) -> bool:
    return sum(weight.numel() * weight.itemsize for weight in model.parameters() if weight.is_cpu) >= MIN_BYTES


@contextmanager
def _copier(components: Components) -> Iterator[Callable[[Tensor], Tensor]]:
    if not _is_large_on_cpu(components.model):
        yield host_copy
        return
    tensors = [*components.model.parameters(), *components.model.buffers()]
    nbytes = sum(tensor.numel() * tensor.itemsize for tensor in tensors)
    with closing(MappedFile(Path(components.config.run_dir), nbytes)) as file:
        yield lambda tensor: file.copy(tensor) if is_dense(tensor) and tensor.is_cpu else host_copy(tensor)
    release_pages()


def unchanged_weights(model: nn.Module, earlier: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the frozen weights of an earlier copy that need not be written to a file again.

    They are compared, because frozen weights can change: a callback unfreezes them, or `train()` unmerges an adapter.
    """
    if not _is_large_on_cpu(model):
        return {}
    state, unchanged = model.state_dict(), {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if parameter.requires_grad or not is_dense(state.get(name)) or name not in earlier:
            continue
        if tensor_digest(earlier[name]) == tensor_digest(state[name]):
            unchanged[name] = earlier[name]
    return unchanged


def copy_weights(components: Components, unchanged: Mapping[str, Tensor], *, keeps: bool) -> dict[str, Tensor] | None:
    """Return a copy of the model's state dict to the ranks that keep it. Collective if the model is sharded."""
    is_sharded = components.training.shards is not None
    if not keeps:
        if is_sharded:
            gather_to_host(components.model, keeps=False)
        return None
    with _copier(components) as copy:
        if is_sharded:
            return gather_to_host(components.model, copy, keeps=True)
        weights = without_unstorable_metadata(components.model.state_dict())
        changed = {name: value for name, value in weights.items() if name not in unchanged}
        return {**weights, **unchanged, **copy_to_host(changed, copy)}


def read_weights(components: Components, saved: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return a copy of a state dict in a checkpoint, which is read one tensor at a time. Tied weights stay tied."""
    ties = tied_names(dict(components.model.named_parameters(remove_duplicate=False)))
    weights, digests = dict[str, Tensor](), dict[str, str]()
    with _copier(components) as copy:
        for name in saved:
            value = materialize(saved[name])
            if is_dense(value) and (name in ties or name in ties.values()):
                digests[name] = tensor_digest(value)
            if name in ties and name in digests and digests[name] == digests.get(ties[name]):
                weights[name] = weights[ties[name]]
            else:
                weights[name] = copy(value) if is_dense(value) else value
    return weights
