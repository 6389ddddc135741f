"""The device of ``pytest --device``, for tests and for the programs that they start."""

import inspect
import os
import traceback
import warnings
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import torch

import structlearn

ON_CUDA = os.environ.get("PYTEST_DEVICE") == "cuda"
SIMULATED = "SIMULATED_CUDA_LIBRARY" in os.environ
DEVICE = torch.device("cuda:0" if ON_CUDA else "cpu")
_PRODUCT = str(Path(structlearn.__file__).parent)
_WAIT = "called a synchronizing CUDA operation"


def rank_device(local_rank):
    """Return the device of a rank, and make it the current one."""
    if not ON_CUDA:
        return DEVICE
    device = torch.device("cuda", local_rank % torch.cuda.device_count())
    torch.cuda.set_device(device)
    return device


def rng_state():
    """Return the states of the global generators of the CPU and the device."""
    return [torch.get_rng_state(), *([torch.cuda.get_rng_state()] if ON_CUDA else [])]


def set_rng_state(states):
    """Restore what ``rng_state`` has returned."""
    torch.set_rng_state(states[0])
    if ON_CUDA:
        torch.cuda.set_rng_state(states[1])


@contextmanager
def host_waits():
    """Count the host's waits for the device, in all threads, by the product's innermost function ("test" if none).

    A wait for an event, which leaves later kernels running, counts as "FUNCTION (event)". The CPU has no waits.
    """
    waits = Counter()
    if not torch.cuda.is_available():
        yield waits
        return
    show, synchronize, synchronize_device = warnings.showwarning, torch.cuda.Event.synchronize, torch.cuda.synchronize

    def count_warning(message, *arguments):
        if _WAIT in str(message):
            waits[_product_function()] += 1
        else:
            show(message, *arguments)

    def count_event(event):
        waits[f"{_product_function()} (event)"] += 1
        synchronize(event)

    def count_device(*arguments, **options):
        waits[_product_function()] += 1
        torch.cuda.set_sync_debug_mode("default")
        try:
            synchronize_device(*arguments, **options)
        finally:
            torch.cuda.set_sync_debug_mode("warn")

    with (
        warnings.catch_warnings(),
        mock.patch.object(torch.cuda.Event, "synchronize", count_event),
        mock.patch.object(torch.cuda, "synchronize", count_device),
        mock.patch.object(torch.accelerator, "synchronize", lambda device=None: count_device(device=device)),
    ):
        warnings.filterwarnings("always", _WAIT)
        warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
        warnings.showwarning = count_warning
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield waits
        finally:
            torch.cuda.set_sync_debug_mode("default")


def _product_function():
    codes = (frame.f_code for frame, _ in traceback.walk_stack(inspect.currentframe()))
    return next((code.co_qualname for code in codes if code.co_filename.startswith(_PRODUCT)), "test")
