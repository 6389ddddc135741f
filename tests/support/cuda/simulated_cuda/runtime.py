"""The functions that ``torch.cuda`` expects of a build for CUDA. Its own Python code runs on top of them."""

import ctypes
import os
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import torch

from simulated_cuda import USE_LOG_VARIABLE, collectives, load_library, visible_devices

_RANK_VARIABLES = ("PMI_RANK", "PMIX_RANK", "LOCAL_RANK")
_LIBRARY = load_library()
_LIBRARY.is_in_bad_fork.restype = ctypes.c_bool
_C = torch._C


class Event(torch.Event):
    """``torch.cuda.Event``."""

    def __new__(cls, enable_timing=False, blocking=False):
        return super().__new__(cls, "cuda", enable_timing=enable_timing, blocking=blocking)

    def record(self, stream=None):
        super().record(torch.cuda.current_stream() if stream is None else stream)
        self._recorded_at = time.perf_counter()

    def elapsed_time(self, end_event):
        if not (self.query() and end_event.query()):
            raise RuntimeError("Both events must be completed before calculating elapsed time.")
        return 1000 * (end_event._recorded_at - self._recorded_at)


class Stream(torch.Stream):
    """``torch.cuda.Stream``."""

    def __new__(cls, device=None, priority=0, **identity):
        if identity:
            return super().__new__(cls, **identity)
        torch.cuda.init()
        index = torch.cuda._get_device_index(device, optional=True)
        return super().__new__(cls, torch.device("cuda", index), priority=priority)

    def wait_event(self, event):
        event.wait(self)

    def record_event(self, event=None):
        event = Event() if event is None else event
        event.record(self)
        return event


def install():
    """Add the functions to torch."""
    _C._cuda_init = _initialize
    _C._cuda_getDeviceCount = lambda: len(visible_devices())
    _C._cuda_getArchFlags = lambda: "sm_80"
    _C._cuda_getDevice = _function("get_device")
    _C._cuda_setDevice = _set_device
    _C._cuda_synchronize = _synchronize
    _C._cuda_get_sync_debug_mode = _function("get_sync_debug_mode")
    _C._cuda_set_sync_debug_mode = _function("set_sync_debug_mode")
    _C._cuda_getCurrentStream = lambda index: _stream_identity(_C._accelerator_getStream(index).stream_id, index)
    _C._cuda_getDefaultStream = lambda index: _stream_identity(0, index)
    _C._cuda_getCurrentRawStream = lambda index: _C._accelerator_getStream(index).stream_id
    _C._cuda_setStream = lambda **identity: _C._accelerator_setStream(torch.Stream(**identity))
    _C._cuda_memoryStats = _C._accelerator_getDeviceStats
    _C._cuda_resetPeakMemoryStats = _C._accelerator_resetPeakStats
    _C._cuda_emptyCache = collectives.wait_for_started  # cudaFree synchronizes the device
    _C._cuda_sleep = lambda _cycles: None
    _C._cuda_clearCublasWorkspaces = lambda: None

    cuda = torch.cuda
    cuda.Event, cuda.Stream = Event, Stream
    cuda._cudart = SimpleNamespace(cudaMemGetInfo=_C._accelerator_getMemoryInfo)
    cuda._exchange_device = _function("exchange_device")
    cuda._maybe_exchange_device = _function("exchange_device")
    cuda._is_in_bad_fork = _function("is_in_bad_fork")
    cuda._device_count_nvml = _C._cuda_getDeviceCount
    cuda._get_device_properties = _properties
    cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    cuda._queued_calls.clear()  # checks of the driver, and Triton's kernels
    torch.backends.cudnn.is_acceptable = lambda _tensor: False  # without its warning
    torch.UntypedStorage.__new__ = _new_storage
    torch.UntypedStorage.resize_ = _resize_storage


def _function(name):
    """Return a function of the library. torch.compile hashes torch's functions, which those of ctypes do not allow."""
    return partial(getattr(_LIBRARY, name))


def _initialize():
    count = len(visible_devices())
    if not count:
        raise RuntimeError("No CUDA GPUs are available")
    _LIBRARY.initialize(count, any(name in os.environ for name in _RANK_VARIABLES))
    with _C._DisableTorchDispatch(), _C.DisableTorchFunction():
        torch.cuda.default_generators = tuple(map(torch.ops.simulated_cuda.default_generator, range(count)))
    if USE_LOG_VARIABLE in os.environ:
        with Path(os.environ[USE_LOG_VARIABLE]).open("a") as log:
            print(os.getpid(), file=log)


def _set_device(index):
    torch.empty(0, device=torch.device("cuda", index))  # since CUDA 12, this call creates a context
    _LIBRARY.exchange_device(index)


def _synchronize():
    collectives.wait_for_started()
    _C._accelerator_synchronizeDevice(_LIBRARY.get_device())


def _stream_identity(stream_id, index):
    return stream_id, index, int(_C._autograd.DeviceType.CUDA)


def _properties(index):
    uuid = f"simulated-{visible_devices()[index]}"
    return SimpleNamespace(name="Simulated", uuid=uuid, total_memory=2**34, major=8, minor=0, multi_processor_count=108)


def _new_storage(cls, *arguments, **options):
    """Allocate a storage; torch's constructor would ask CUDA's own allocator."""
    device = options.get("device")
    if device is not None and torch.device(device).type == "cuda":
        with _C._DisableTorchDispatch():
            return torch.empty(arguments or 0, dtype=torch.uint8, device=device).untyped_storage()
    return _C.StorageBase.__new__(cls, *arguments, **options)


def _resize_storage(storage, size):
    """Free or allocate a storage's memory, as FSDP does."""
    if not storage.is_cuda:
        return _C.StorageBase.resize_(storage, size)
    assert not size or not storage.nbytes(), "the simulation keeps no values"
    storage._swap_data_ptr_(torch.UntypedStorage(size, device=storage.device))
    return storage
