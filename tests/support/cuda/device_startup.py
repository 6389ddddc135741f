"""Prepare a process for ``pytest --device cuda``: the tests' own, and through ``sitecustomize`` each that they start.

Nothing is imported before the process asks for it, so a command that needs no torch still has none.
"""

import os
import sys
from importlib.machinery import PathFinder

import simulated_cuda

DEVICE_VARIABLE = "PYTEST_DEVICE"
SHARE_VARIABLE = "PYTEST_SHARE_DEVICES"
"""Set for the subprocesses if a test may start more ranks than there are devices. They then share them."""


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
            ImportHook("torch._C", simulated_cuda.hide_cuda_bindings),
            ImportHook("torch._dynamo", _compile_without_triton),
            ImportHook("structlearn.hpc.machine.gpus", _count_simulated_devices),
        ]
    else:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        os.environ.setdefault("NVIDIA_TF32_OVERRIDE", "0")
        sys.meta_path.insert(0, ImportHook("torch", _use_repeatable_kernels))
    if SHARE_VARIABLE in os.environ:
        sys.meta_path[:0] = [
            ImportHook("structlearn.hpc.config.checks.distributed_checks", _accept_more_ranks_than_devices),
            ImportHook("structlearn.hpc.accelerator.device_setup", _share_devices),
        ]


def _use_repeatable_kernels(torch):
    """Many tests compare two trainings bit for bit."""
    torch.backends.cudnn.deterministic = True


def _accept_more_ranks_than_devices(checks):
    find_problems = checks.device_problems
    checks.device_problems = lambda config, local_ranks: find_problems(config, local_ranks and 1)


def _share_devices(device_setup):
    from dataclasses import replace

    select = device_setup.select_device
    device_setup.select_device = lambda compute, comm: select(replace(compute, share_devices=True), comm)


def _compile_without_triton(dynamo):
    """torch.compile still traces the forward and backward pass, and runs them with torch's own kernels."""
    torch = sys.modules["torch"]

    def run_graph(_self, graph, inputs, **_):
        return dynamo.lookup_backend("aot_eager" if torch.is_grad_enabled() else "eager")(graph, inputs)

    torch._TorchCompileInductorWrapper.__call__ = run_graph


def _count_simulated_devices(gpus):
    """Without torch, the product counts the driver's files."""
    gpus.count_cuda_devices = lambda environ=os.environ: len(simulated_cuda.visible_devices(environ))
