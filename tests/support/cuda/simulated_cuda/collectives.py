"""Collectives on device tensors: gloo works on their memory, and also plays the part of NCCL."""

import ctypes
import time
import warnings
from types import SimpleNamespace
from weakref import WeakSet, ref

import torch
from torch import distributed
from torch.utils._pytree import tree_leaves, tree_map_only

DEADLOCK_S = 60.0
"""How long a synchronization of the device waits for the other ranks to join a collective."""
_COLLECTIVES = ("allreduce", "allgather", "alltoall_base", "broadcast")
_OPERATORS = ("allreduce_", "allgather_", "_allgather_base_", "alltoall_base_", "broadcast_", "barrier")
_FSDP_OPERATORS = ("_reduce_scatter_base_", "allgather_into_tensor_coalesced_")
_C10D = torch.library.Library("c10d", "IMPL")
_Gloo = distributed.ProcessGroupGloo
_started = WeakSet()


def host_view(tensor):
    """Return a CPU tensor over the memory of a device's tensor, which it keeps alive."""
    if not tensor.is_cuda or not tensor.numel():
        return tensor.cpu()
    storage = tensor.untyped_storage()
    memory = (ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr())
    memory.owner = storage
    count = storage.nbytes() // tensor.itemsize
    flat = torch.frombuffer(memory, dtype=tensor.dtype, count=count)
    return flat.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


class Work:
    """A collective of NCCL. As there, it holds its tensors. Unlike there, ``wait`` blocks the host."""

    def __init__(self, work):
        self.is_completed, self.wait = work.is_completed, work.wait
        _started.add(self)

    def get_future_result(self):
        """Return a future that holds no tensor. Its value is always success, because ``wait`` raises the errors."""
        reference = ref(self)

        def done():
            work = reference()
            return work is None or work.is_completed()

        return SimpleNamespace(done=done, value=lambda: 0)


class ProcessGroupNCCL:
    """Takes only contiguous tensors of a device."""

    Options = SimpleNamespace

    def __init__(self, store, rank, size, options):
        self._gloo = _Gloo(store, rank, size, options._timeout)

    def __getattr__(self, name):
        if name not in _COLLECTIVES:
            raise AttributeError(name)
        return lambda *arguments: self._start(name, *arguments)

    def _start(self, name, *arguments):
        if self._gloo is None:
            raise distributed.DistBackendError("NCCL communicator was aborted")
        for value in tree_leaves(arguments):
            if isinstance(value, torch.Tensor) and not (value.is_cuda and value.is_contiguous()):
                raise ValueError("Tensors must be CUDA and dense")
        return Work(getattr(self._gloo, name)(*arguments))

    def size(self):
        return self._gloo.size()

    def shutdown(self):
        self._gloo = None

    abort = shutdown


def wait_for_started():
    """Wait for NCCL's kernels, each of which runs until all ranks have started theirs."""
    deadline = time.monotonic() + DEADLOCK_S
    while not all(work.is_completed() for work in list(_started)):
        if time.monotonic() > deadline:
            raise RuntimeError("simulated CUDA: deadlock: the device runs a collective that other ranks do not start")
        time.sleep(0.001)


def install():
    """Let torch find NCCL, and let gloo take device tensors, as it does in a build for CUDA."""
    distributed.ProcessGroupNCCL = ProcessGroupNCCL
    distributed.is_nccl_available = lambda: True
    distributed.init_process_group = _init_with_gloo
    for name in _COLLECTIVES:
        setattr(_Gloo, name, _on_host_views(getattr(_Gloo, name)))
    distributed.Logger.set_runtime_stats_and_log = lambda _: None  # DDP's statistics need CUDA's timer
    # The CUDA build calls NVSHMEM when it destroys any group.
    torch._C._distributed_c10d._release_nvshmem_team_pool = lambda _group_name: None
    # DDP and the functions of torch.distributed call operators.
    with warnings.catch_warnings(action="ignore"):  # about replacing a kernel
        for name in (*_OPERATORS, *_FSDP_OPERATORS):
            _C10D.impl(name, _on_host_views(getattr(torch.ops.c10d, name)), "CUDA")


def _init_with_gloo(backend=None, *arguments, **options):
    """Start a default group of NCCL as one of gloo."""
    if backend == "nccl":
        backend, options = "gloo", options | {"device_id": None}
    distributed.distributed_c10d.init_process_group(backend, *arguments, **options)


def _on_host_views(collective):
    def call(*arguments):
        return collective(*tree_map_only(torch.Tensor, host_view, arguments))

    return call
