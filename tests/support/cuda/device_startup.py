"""Prepare a process for ``pytest --device cuda``: the tests' own, and through ``sitecustomize`` each that they start.

Nothing is imported before the process asks for it, so a command that needs no torch still has none.
"""

import os
import sys
from importlib.machinery import PathFinder

import simulated_cuda

DEVICE_VARIABLE = "PYTEST_DEVICE"


class ImportHook:
    """Calls functions around the import of one module."""

    def __init__(self, name, after, before=lambda: None):
        self._name, self._before, self._after = name, before, after

    def find_spec(self, name, path=None, _target=None):
        spec = PathFinder.find_spec(name, path) if name == self._name else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module):
            self._before()
            execute(module)
            self._after(module)

        spec.loader.exec_module = exec_module
        return spec


def prepare_process():
    """Install the import hooks."""
    if simulated_cuda.LIBRARY_VARIABLE in os.environ:
        sys.meta_path[:0] = [
            ImportHook("torch", lambda _: simulated_cuda.install(), before=simulated_cuda.load_library),
            ImportHook("torch._dynamo", _compile_without_triton),
            ImportHook("structlearn.hpc.machine.gpus", _count_simulated_devices),
        ]


def _compile_without_triton(dynamo):
    """torch.compile still traces the forward and backward pass, and runs them with torch's own kernels."""
    torch = sys.modules["torch"]

    def run_graph(_self, graph, inputs, **_):
        return dynamo.lookup_backend("aot_eager" if torch.is_grad_enabled() else "eager")(graph, inputs)

    torch._TorchCompileInductorWrapper.__call__ = run_graph


def _count_simulated_devices(gpus):
    """Without torch, the product counts the driver's files."""
    gpus.count_cuda_devices = lambda environ=os.environ: len(simulated_cuda.visible_devices(environ))
