"""Inference latency of a run's trained model, in its exported form. Reports read the result from a file.

## Latency

`structlearn export` and `evaluate` write `inference.json` into the run's folder. An export to safetensors leaves
that to `evaluate` if the model takes 256 tokens or more.

| key | column of `records.runs` | meaning |
|---|---|---|
| `ms` | `inference_ms` | milliseconds for one sample |
| `batch` | `inference_batch` | samples in a batch |
| `batch_ms` | `inference_batch_ms` | milliseconds for that batch; null if it is too expensive |
| `device` | `inference_device` | where it was measured |
| `epochs`, `answer_epoch` | | the model that was measured |

The columns are NaN or empty without the file, or if its `epochs` or `answer_epoch` are no longer the record's.
"""

import json
import math
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.hpc.config.frozen_config import load_frozen_config
from structlearn.hpc.files.hardware_names import processor_name
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.trained.export_inputs import Inputs
from structlearn.tasks.batch_tree import iter_tensors, map_tensors

LATENCY_FILE: Final = "inference.json"
LATENCY_BATCH_SIZE: Final = 256
MIN_CALLS, MIN_SECONDS = 3, 0.2
"""Minimum calls and duration of a measurement. The fastest call counts, because other programs only add time."""
MAX_CPU_SAMPLE_MS, MAX_CPU_SAMPLE_VALUES = 20.0, 1 << 16
"""A CPU gets no batch if one sample takes longer, or has more inputs or outputs: it may be that of a login node."""


def record_latency(
    run_dir: Path, get_model: Callable[[], tuple[nn.Module, Inputs]], *, again: bool, store: bool = True
) -> dict[str, Any]:
    """Measure the latency, store it in the run's folder, and return it. Problems are reported on standard error.

    Args:
        run_dir: the folder of a finished run.
        get_model: returns its model and an example; it is called only if a measurement is needed.
        again: replace an earlier measurement of this model.
        store: whether it is the run's final model. The file is neither read nor written for another size.

    Returns:
        The result of :func:`measure_latency`; empty if the model cannot be timed.
    """
    path, status = run_dir / LATENCY_FILE, read_status(run_dir)
    network = {"epochs": status.get("epoch"), "answer_epoch": status.get("answer_epoch", status.get("epoch"))}
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads(path.read_bytes())
        if store and not again and {key: stored[key] for key in network} == network and stored["ms"] > 0:
            return {key: stored[key] for key in ("device", "ms", "batch", "batch_ms")}
    try:
        (model, example), config = get_model(), load_frozen_config(run_dir)
        gpu = config is not None and config.compute.device != "cpu" and torch.cuda.is_available()
        found = measure_latency(model, example, gpu=gpu)
    except Exception as error:  # noqa: BLE001 - a user's network may raise anything, and its scores still count
        print_notice(f"{run_dir}: no inference time ({type(error).__name__}: {error})")
        return {}
    try:
        if store:
            write_atomically(path, json.dumps(network | found) + "\n")
    except OSError as error:
        print_notice(f"{path} cannot be written ({error.strerror}), so reports lack this time")
    return found


def measure_latency(model: nn.Module, example: Inputs, *, gpu: bool = False) -> dict[str, Any]:
    """Time a model on a GPU, or on one CPU thread.

    Returns:
        `device`: its name; `ms`: for one sample; `batch_ms`: for `batch` samples, None if that is too expensive.
    """
    threads, batch_ms = torch.get_num_threads(), None
    if gpu:
        model, example = model.cuda(), map_tensors(Tensor.cuda, example)
    torch.set_num_threads(1)
    try:
        single_ms = _fastest_call_ms(model, example, 1)
        if gpu or (single_ms <= MAX_CPU_SAMPLE_MS and _has_small_samples(model, example)):
            with suppress(torch.OutOfMemoryError):
                batch_ms = _fastest_call_ms(model, example, LATENCY_BATCH_SIZE)
    finally:
        torch.set_num_threads(threads)
    device = torch.cuda.get_device_name() if gpu else f"{processor_name()}, 1 thread"
    return {"device": device, "ms": single_ms, "batch": LATENCY_BATCH_SIZE, "batch_ms": batch_ms}


@torch.no_grad()
def _has_small_samples(model: nn.Module, example: Inputs) -> bool:
    inputs = [_timing_input(each, 1, is_alone=each is example) for each in iter_tensors(example)]
    sizes = (sum(map(torch.numel, iter_tensors(tree))) for tree in (inputs, model(*inputs)))
    return max(sizes) <= MAX_CPU_SAMPLE_VALUES


@torch.no_grad()
def _fastest_call_ms(model: nn.Module, example: Inputs, samples: int) -> float:
    """Return the milliseconds of the fastest call, with inputs that are already on the device."""
    inputs = [_timing_input(each, samples, is_alone=each is example) for each in iter_tensors(example)]
    model(*inputs)  # loads kernels
    least, calls, until = math.inf, 0, time.perf_counter() + MIN_SECONDS
    while (began := time.perf_counter()) < until or calls < MIN_CALLS:
        model(*inputs)
        if inputs[0].is_cuda:
            torch.cuda.synchronize()
        least, calls = min(least, time.perf_counter() - began), calls + 1
    return float(f"{1e3 * least:.4g}")


def _timing_input(example: Tensor, samples: int, *, is_alone: bool) -> Tensor:
    """Return random inputs of the example's shape. One of several inputs may be a mask, so its samples are repeated."""
    if not is_alone:
        return example[torch.arange(samples) % len(example)] if example.dim() else example
    inputs = example.new_zeros(samples, *example.shape[1:])
    return (
        inputs.normal_(generator=torch.Generator(inputs.device).manual_seed(0))
        if inputs.is_floating_point()
        else inputs
    )
