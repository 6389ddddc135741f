"""Detect changes to a custom model's code from a few of its outputs on fixed inputs and weights.

Old weights still load into a model whose ReLUs have become tanhs, but give different outputs. Rejected: a checksum of
the source, which depends on every comment but not on what the source imports; and the model's ``repr``, which does not
show ``forward``.

Only a pass at the full length shows a changed attention window. It runs on the GPU, if this process has one. Rejected:
taking it at the first checkpoint, which costs as much; and the first step's outputs, which depend on the initial
weights, the dropout and the precision.
"""

import copy
import math
from contextlib import suppress
from enum import IntEnum
from typing import Final

import numpy as np
import torch
from torch import Tensor, nn

from structlearn.hpc.config.sections.model import CustomModel, ModelConfig
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.methods.sharded_analysis import has_long_sequences, shorten_sequences
from structlearn.tasks.batch_tree import Batch, iter_tensors, map_tensors
from structlearn.tasks.model_call import ModelCall
from structlearn.torch_utils.backend_precision import full_precision
from structlearn.torch_utils.fused_attention import FusedAttention
from structlearn.torch_utils.restore_state import current_device, preserve_python_rng_state, preserve_rng_state
from structlearn.torch_utils.seeding import make_generator

_MAX_OUTPUTS: Final = 64
"""Largest number of outputs that are kept, roughly."""
_TOLERANCE: Final = 1e-4
"""Difference, relative to the largest output, that rounding on another machine may make. Between two implementations of
convolutions it was 1.2e-6 at most, over nine networks of up to 121 layers."""
_MAX_DISTINCT_WEIGHTS: Final = 50_000_000
"""In a larger model, matrices of one shape share their fixed weights, so that it is not held twice."""


class _Inputs(IntEnum):
    """What a probe is taken on. Checkpoints store this number in the probe's number of axes."""

    EXAMPLE = 0
    SHORT_EXAMPLE = 1
    MIXED_TOKENS = 2
    """In place of an example of zeros, for which attention gives the same whatever it attends to."""
    ONE_LONG_SAMPLE = 3
    """The same, but only one sample has the full length. Two short ones show what depends on the batch."""


def probe_model(config: ModelConfig, model: nn.Module, example: Batch, *, shorten: bool = False) -> Tensor | None:
    """Return some outputs of a new model for fixed inputs and fixed weights.

    The model is not modified, and its initial weights do not matter.

    Args:
        config: the section ``model``.
        model: the model, on the host, before methods change it.
        example: inputs of two samples; only their shape and dtype matter. Or a batch, if it is a tree.
        shorten: take only a few tokens of each sequence.

    Returns:
        The outputs; None for a built-in model, for a 16-bit model, whose rounding errors are too large, and for a model
        that cannot be called this way.
    """
    kinds = [_Inputs.SHORT_EXAMPLE if shorten else _Inputs.EXAMPLE]
    if not shorten and _is_blank_tokens(example):
        kinds = [_Inputs.MIXED_TOKENS, *kinds]
        if has_long_sequences(example):
            kinds = [_Inputs.ONE_LONG_SAMPLE, *kinds]
    probes = (_take_probe(config, model, example, kind) for kind in kinds)
    return next((probe for probe in probes if probe is not None), None)


def repeat_probe(stored: Tensor | None, config: ModelConfig, model: nn.Module, example: Batch) -> Tensor | None:
    """Return what :func:`probe_model` does, but for the inputs of a stored probe; None if there is none."""
    return None if stored is None else _take_probe(config, model, example, _inputs_of(stored))


def needs_repeat(stored: Tensor | None, now: Tensor | None) -> bool:
    """Return whether a stored probe has other inputs than a new one. A model that was too large for those is spared."""
    return stored is not None and now is not None and _inputs_of(now) not in {_inputs_of(stored), _Inputs.SHORT_EXAMPLE}


def has_long_sample(probe: Tensor | None) -> bool:
    """Return whether a probe shows that the model takes long sequences of tokens."""
    return probe is not None and _inputs_of(probe) is _Inputs.ONE_LONG_SAMPLE


def _inputs_of(probe: Tensor) -> _Inputs:
    return _Inputs((probe.dim() - 1) // 2)


def _take_probe(config: ModelConfig, model: nn.Module, example: Batch, kind: _Inputs) -> Tensor | None:
    if not isinstance(config, CustomModel) or any(each.dtype.itemsize < 4 for each in model.parameters()):
        return None
    try:
        with torch.no_grad(), seeded_global_rngs(0):
            memo = _shared_matrices(model)
            shape = [1] * (2 * kind + bool(memo)) + [-1]  # the number of axes tells the kinds of probe apart
            shared = set(map(id, memo.values()))
            copied = copy.deepcopy(model, memo)  # a call may change more than tensors, and only rank 0 makes it
            copied.eval()
            last_writers = {
                (each.shape, each.dtype) if id(each) in shared else number: (number, each)
                for number, each in enumerate(copied.parameters(), 1)
            }
            for number, parameter in last_writers.values():
                _fix_weights(number, parameter)
            return torch.cat([_outputs_anywhere(copied, batch) for batch in _batches(example, kind)]).view(shape)
    except Exception:  # noqa: BLE001 - it is the user's code: perhaps it runs on another device only
        return None


def _is_blank_tokens(example: Batch) -> bool:
    return isinstance(example, Tensor) and example.dim() == 2 and not example.is_floating_point() and not example.any()


def _batches(example: Batch, kind: _Inputs) -> list[Batch]:
    generator = make_generator(0, "probe", 0)
    if kind in {_Inputs.MIXED_TOKENS, _Inputs.ONE_LONG_SAMPLE}:
        # Any vocabulary has 0 and 1. Ones get more frequent along a sequence, so each window sees another mixture.
        is_one = generator.random(tuple(example.shape)) < np.linspace(0.2, 0.8, example.shape[1])
        tokens = torch.from_numpy(is_one).to(example)
        return [tokens] if kind is _Inputs.MIXED_TOKENS else [shorten_sequences(tokens), tokens[:1]]
    if kind is _Inputs.SHORT_EXAMPLE:
        example = shorten_sequences(example)
    is_numbers = isinstance(example, Tensor) and example.is_floating_point()
    return [_uniform(generator, example) if is_numbers else map_tensors(torch.clone, example)]


def _outputs_anywhere(model: nn.Module, batch: Batch) -> Tensor:
    """Return some outputs. Long sequences go to the GPU, if it gives the host's outputs for short ones.

    It does not if the model draws random numbers, or takes a 16-bit kernel there. A probe must hold on any machine.
    Rotary frequencies that differ in their last bit changed that of a small Mistral by 1e-5, at 16,384 tokens.
    """
    host, device = torch.device("cpu"), current_device()
    if device != host and has_long_sequences(batch):
        with suppress(Exception), full_precision(), FusedAttention():  # the model may need its length, or more memory
            short = shorten_sequences(batch)
            expected, found = (_outputs_of_copy(model, short, each) for each in (host, device))
            if not probes_differ(expected, found, _TOLERANCE / 10):
                return _outputs_of_copy(model, batch, device)
    return _some_outputs(model, batch)


def _outputs_of_copy(model: nn.Module, batch: Batch, device: torch.device) -> Tensor:
    """Return some outputs of a copy on a device, where matrices still share their memory."""
    distinct = {(each.data_ptr(), each.shape): each for each in model.parameters()}
    moved = {key: each.to(device) for key, each in distinct.items()}
    memo = {
        id(each): nn.Parameter(moved[each.data_ptr(), each.shape], each.requires_grad) for each in model.parameters()
    }
    with preserve_rng_state(device), preserve_python_rng_state():
        copied = copy.deepcopy(model, memo).to(device)
        return _some_outputs(copied, map_tensors(lambda each: each.to(device, copy=True), batch)).cpu()


def _some_outputs(model: nn.Module, batch: Batch) -> Tensor:
    tensors = iter_tensors(ModelCall.from_signature(model, batch)(model, batch), in_records=False)
    return _evenly_spaced([each.as_subclass(Tensor).detach().flatten() for each in tensors])


def _evenly_spaced(vectors: list[Tensor]) -> Tensor:
    """Return a few entries of the joined vectors in float64, without a copy of them all."""
    step, start, kept = math.ceil(sum(map(len, vectors)) / _MAX_OUTPUTS), 0, []
    for vector in vectors:
        kept.append(vector[start::step].real.double())
        start = (start - len(vector)) % step
    return torch.cat(kept)


def _shared_matrices(model: nn.Module) -> dict[int, nn.Parameter]:
    """Return a memo for `deepcopy` in which the matrices of a large model take memory once for each shape."""
    if sum(map(torch.numel, model.parameters())) <= _MAX_DISTINCT_WEIGHTS:
        return {}
    matrices = [parameter for parameter in model.parameters() if parameter.dim() > 1]
    memory = {(matrix.shape, matrix.dtype): torch.empty_like(matrix) for matrix in matrices}
    return {id(matrix): nn.Parameter(memory[matrix.shape, matrix.dtype], matrix.requires_grad) for matrix in matrices}


def _fix_weights(number: int, parameter: Tensor) -> None:
    """Give parameter ``number`` fixed values: a matrix at the usual scale, a vector positive, as it may be a scale."""
    generator = make_generator(0, "probe", number)
    if parameter.dim() < 2:
        parameter.copy_(1 + _uniform(generator, parameter) / 10)
        return
    for rows in parameter.split(1024):
        rows.copy_(_uniform(generator, rows) * math.sqrt(6 / parameter[0].numel()))


def _uniform(generator: np.random.Generator, like: Tensor) -> Tensor:
    return torch.from_numpy(np.asarray(generator.uniform(-1, 1, tuple(like.shape)))).to(like)


def probes_differ(before: Tensor | None, now: Tensor | None, tolerance: float = _TOLERANCE) -> bool:
    """Return whether two probes show that a model computes a different function; False if they do not compare."""
    if before is None or now is None or before.dim() != now.dim():
        return False
    size = before.nan_to_num(0, 0, 0).abs().max()
    return before.shape != now.shape or not torch.allclose(before, now, 0, float(tolerance * size), equal_nan=True)
