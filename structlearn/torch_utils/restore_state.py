"""Context managers that restore a model, its tensors or the random generators on exit, also after an exception.

Three of them cover a whole model. All three restore module attributes and torch's global generators.

| context | for | tensors | also restores |
|---|---|---|---|
| :func:`trial_pass` | an extra pass during training | all are restored in place | containers, all other generators |
| :func:`use_buffer_copies` | tracing and export | buffers are replaced by copies | |
| :func:`preserve_weights` | evaluating other weights | parameters and buffers are restored in place | modes |

The others are their building blocks.
"""

import operator
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import chain, filterfalse
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.lazy import LazyModuleMixin

from structlearn.torch_utils.attribute_owners import attribute_owners, nested_values, own_attributes
from structlearn.torch_utils.fsdp_modules import is_under_fsdp
from structlearn.torch_utils.undo_writes import MAX_COPIED_BYTES, is_expanded, is_ordinary, undoing_writes

MIN_OFFLOADED_ENTRIES: Final = 1 << 16


@contextmanager
def trial_pass(model: object, *, parameters: bool = True) -> Iterator[None]:
    """Enable gradients inside the context, and afterwards undo what a forward pass may have changed.

    That is the parameters, buffers and attributes of all modules and their helpers (`attribute_owners`), the tensors,
    arrays, containers and torch generators in these attributes, and the global generators of torch, numpy and Python. A
    parameter that had no gradient has none afterwards. Lazy layers keep the weights that they have got.

    Args:
        model: A model, a loss or a task.
        parameters: Whether to restore these. Those under FSDP never are: a pass works on gathered copies.
    """
    owners = list(filterfalse(_is_lazy, attribute_owners(model).values()))
    modules = [each for each in owners if isinstance(each, nn.Module)]
    is_sharded = isinstance(model, nn.Module) and is_under_fsdp(model)
    weights = {each for module in modules for each in module.parameters(recurse=False)}
    buffers = {each for module in modules for each in module.buffers(recurse=False)}
    seen = set(map(id, (*weights, *buffers)))
    values = [
        each for owner in owners for value in own_attributes(owner).values() for each in nested_values(value, seen)
    ]
    tensors = [] if is_sharded else [each for each in values if isinstance(each, Tensor)]
    if parameters and not is_sharded:
        tensors += weights
    # Through `.data` the version counters do not change, so a graph that has saved a buffer stays valid.
    writable = [each.data for each in buffers if each.layout == torch.strided and not is_expanded(each)]
    with ExitStack() as stack:
        stack.enter_context(preserve_attributes(owners))
        stack.enter_context(preserve_values(writable))
        for buffer, data in [(each, each.data) for each in buffers if is_ordinary(each)]:
            stack.callback(setattr, buffer, "data", data)
        for weight in weights:
            if not is_sharded and not nn.parameter.is_lazy(weight) and weight.is_leaf and weight.grad is None:
                stack.callback(setattr, weight, "grad", None)
        for value in values:
            _preserve_content(value, stack)
        stack.enter_context(preserve_rng_state(model if isinstance(model, nn.Module) else current_device()))
        stack.enter_context(preserve_python_rng_state())
        stack.enter_context(torch.enable_grad())
        stack.enter_context(undoing_writes(tensors))
        yield


def _is_lazy(owner: object) -> bool:
    return isinstance(owner, LazyModuleMixin) and owner.has_uninitialized_params()  # type: ignore[misc]


def _preserve_content(value: Any, stack: ExitStack) -> None:
    """Have a stack restore a container's entries, an array's values or a generator's state."""
    if isinstance(value, torch.Generator):
        stack.callback(value.set_state, value.get_state())
    elif type(value) is np.ndarray and value.flags.writeable and value.nbytes <= MAX_COPIED_BYTES:
        stack.callback(np.copyto, value, value.copy())
    elif type(value) in {list, deque, set, dict, OrderedDict, defaultdict, Counter}:
        stack.callback(_restore_entries, value, value.copy())


def _restore_entries(container: Any, before: Any) -> None:
    """Refill a container if it has changed. Otherwise leave it alone, since a loader's thread may be reading it."""
    now, then = (chain(each, each.values()) if isinstance(each, dict) else each for each in (container, before))
    if len(container) != len(before) or not all(map(operator.is_, now, then, strict=True)):
        container.clear()
        (container.update if isinstance(container, dict | set) else container.extend)(before)


@contextmanager
def use_buffer_copies(model: nn.Module) -> Iterator[None]:
    """Let a model work on copies of its buffers inside the context, so that the originals are never written to.

    Module attributes and torch's global generators are restored on exit.
    """
    with preserve_attributes(model.modules()), preserve_rng_state(model):
        copies = {buffer: buffer.clone() for buffer in model.buffers()}
        for store in _attribute_stores(model.modules()):
            if isinstance(store, dict):
                store.update({name: copies.get(each, each) for name, each in store.items() if isinstance(each, Tensor)})
        yield


@contextmanager
def preserve_weights(network: nn.Module) -> Iterator[None]:
    """Restore a model's parameters, buffers, attributes and modes on exit, and torch's global generators."""
    tensors = [each.detach() for each in (*network.parameters(), *network.buffers()) if not is_expanded(each)]
    # Modes are restored before the weights: `train()` may change these, to unmerge an adapter that `eval()` has merged.
    with (
        preserve_attributes(network.modules()),
        preserve_values(tensors),
        preserve_modes(network),
        preserve_rng_state(network),
    ):
        yield


@contextmanager
def preserve_values(tensors: Iterable[Tensor], *, offload: bool = False) -> Iterator[None]:
    """Copy the current values back into the tensors on exit, bit for bit.

    Args:
        tensors: On any devices.
        offload: Keep the values of large tensors on the host. Only this synchronizes with the device.
    """
    targets = [tensor.detach().conj() if tensor.is_conj() else tensor.detach() for tensor in tensors]  # their memory
    saved = [
        target.to("cpu", copy=True) if offload and target.numel() >= MIN_OFFLOADED_ENTRIES else target.clone()
        for target in targets
    ]
    try:
        yield
    finally:
        if targets:  # torch refuses empty lists
            torch.foreach.copy_(targets, saved)


@contextmanager
def preserve_attributes(owners: Iterable[object]) -> Iterator[None]:
    """Undo on exit any assignment to, or deletion of, the objects' attributes. A module's buffers count as such."""
    saved = [(store, dict(store)) for store in _attribute_stores(owners)]
    try:
        yield
    finally:
        for store, before in saved:
            if list(store) != list(before):
                store.clear()  # also restores the order, which for buffers is that of the `state_dict`
            store.update(before)


@contextmanager
def preserve_modes(model: nn.Module) -> Iterator[None]:
    """Restore each module's training or evaluation mode on exit, through `train()`."""
    modes = module_modes(model)
    try:
        yield
    finally:
        restore_modes(modes)


def module_modes(model: nn.Module) -> dict[nn.Module, bool]:
    """Return the `training` flag of each module, parents before children."""
    return {module: module.training for module in model.modules()}


def restore_modes(modes: Mapping[nn.Module, bool]) -> None:
    """Put each module in its mode, given in the form that :func:`module_modes` returns."""
    for module, training in modes.items():
        if module.training != training:
            module.train(training)
    for module, training in modes.items():  # a module with two parents, or whose `train()` ignores its argument
        module.training = training


@contextmanager
def override_attribute(owner: Any, name: str, value: object) -> Iterator[None]:
    """Set one attribute inside the context, such as a backend flag or `requires_grad`."""
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


@contextmanager
def preserve_rng_state(network: nn.Module | torch.device) -> Iterator[None]:
    """Restore torch's global generators on exit: the CPU's, and those of a model's GPUs or of the given device."""
    with torch.random.fork_rng(_cuda_devices(network)):
        yield


def get_python_rng_states() -> tuple[Any, Any]:
    """Return the states of the global generators of Python and numpy."""
    return random.getstate(), np.random.get_state()  # noqa: NPY002 - user code may draw from it


def set_python_rng_states(python_state: Any, numpy_state: Any) -> None:
    """Restore what :func:`get_python_rng_states` returned."""
    random.setstate(python_state)
    np.random.set_state(numpy_state)  # noqa: NPY002 - user code may draw from it


@contextmanager
def preserve_python_rng_state() -> Iterator[None]:
    """Restore the global generators of Python and numpy on exit."""
    states = get_python_rng_states()
    try:
        yield
    finally:
        set_python_rng_states(*states)


def seed_generators(network: nn.Module | torch.device, seed: int) -> None:
    """Seed the generators that :func:`preserve_rng_state` restores. `torch.manual_seed` would seed every GPU."""
    torch.default_generator.manual_seed(seed)
    for device in _cuda_devices(network):
        torch.cuda.default_generators[device.index].manual_seed(seed)


def current_device() -> torch.device:
    """Return the GPU that `.cuda()` means in this thread, or the CPU if CUDA is not in use. It does not start CUDA."""
    if torch.cuda.is_initialized():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cpu")


def model_device(model: nn.Module) -> torch.device:
    """Return the device of a model's first parameter or buffer; the CPU if it has none."""
    return next((tensor.device for tensor in chain(model.parameters(), model.buffers())), torch.device("cpu"))


def _cuda_devices(owner: nn.Module | torch.device) -> set[torch.device]:
    devices = {owner} if isinstance(owner, torch.device) else {each.device for each in owner.parameters()}
    return {each for each in devices if each.type == "cuda"}


def _attribute_stores(owners: Iterable[object]) -> Iterator[Any]:
    """Yield the mappings that hold the objects' attributes. Unlike `buffers()`, they include buffers that are None."""
    for owner in owners:
        yield getattr(owner, "__dict__", {})
        if isinstance(owner, nn.Module):
            yield owner._buffers  # noqa: SLF001
