"""Eight CUDA devices for a machine that has none. It depends on torch's internals.

Their tensors carry the CUDA dispatch key and are computed by the CPU's kernels, so torch and the libraries on top of it
take their CUDA paths. Tests use them through ``torch.cuda``, as they would a GPU. docs/guides/gpu.md lists what is
not simulated.

It needs Linux, g++ and torch 2.16, and changes no installed file. It is tested with PyPI's CUDA build of torch. It is
also written for the CPU build, but not tested with it, and it does not work with the ROCm build.

It counts allocated memory, and how often the CPU waits for a device. It catches these mistakes, and
tests/cuda/test_simulation.py shows that each check can fail:

- An operation mixes tensors or random number generators of different devices.
- A rank touches another rank's device.
- A forked process uses CUDA.
- Memory on the CPU is used before a non-blocking copy has finished with it.
- An asynchronous exchange reads its messages late, because the CPU is a step ahead of the device.

Its parts are:

- ``build``: compiles ``csrc/``, which has the memory, streams, generators and kernels. In torch's CUDA
  build, the result takes the place of the GPU libraries.
- ``operators``: says which kernel each operator gets.
- ``runtime``: the functions behind ``torch.cuda``.
- ``collectives``: NCCL, and gloo for device tensors.

This module imports nothing slow, because every subprocess of the tests imports it.
"""

import os

LIBRARY_VARIABLE = "SIMULATED_CUDA_LIBRARY"
"""Holds the path of the built library, in the processes that simulate."""
USE_LOG_VARIABLE = "SIMULATED_CUDA_USE_LOG"
"""Holds the path of a file, to which each process adds a line when it initializes CUDA."""
DEVICES = 8


def visible_devices(environ=os.environ):
    """Return the numbers of the devices that CUDA_VISIBLE_DEVICES selects."""
    if "CUDA_VISIBLE_DEVICES" not in environ:
        return list(range(DEVICES))
    numbers = []
    for entry in environ["CUDA_VISIBLE_DEVICES"].split(","):
        if not entry.strip().isdigit() or int(entry) >= DEVICES:
            break
        numbers.append(int(entry))
    return numbers


def load_library():
    """Load the library. The first call must precede torch's import, which looks for CUDA once."""
    import ctypes

    return ctypes.PyDLL(os.environ[LIBRARY_VARIABLE])


def hide_cuda_bindings(bindings):
    """Make ``torch._C`` look like that of the CPU build, before the rest of torch reads it.

    The CUDA build's bindings would call the libraries that the simulation replaces. ``runtime`` adds its own.
    """
    bindings._has_cuda = bindings._has_cudnn = bindings._has_cusparselt = False
    for name in list(vars(bindings)):
        if name.startswith(("_cuda_", "_Cuda", "_MemPool", "_HostMemPool")):
            delattr(bindings, name)


def install():
    """Complete torch after its import."""
    from simulated_cuda import collectives, operators, runtime

    operators.register()
    runtime.install()
    collectives.install()
