"""The trial passes of a sharded run. Its whole model fits only on the host, where a pass may take minutes.

So token sequences are shortened, and the results are kept in the run's folder for a resume. No pass is collective: a
rank that cannot read the file makes them again.
"""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.source_checksums import custom_source_checksums, source_checksum
from structlearn.hpc.files.record_file import software_versions
from structlearn.hpc.files.safetensors_state import read_safetensors, save_safetensors, to_flat_state
from structlearn.hpc.locks.atomic_write import replacing_atomically
from structlearn.hpc.run_folder import ANALYSIS_FILE, is_resumable
from structlearn.structure import Structure
from structlearn.structure.structure_state import structure_from_state, structure_state
from structlearn.tasks.batch_tree import Batch, iter_tensors, map_tensors
from structlearn.tasks.model_call import ModelCall
from structlearn.torch_utils.example_inputs import Example, KeywordArguments
from structlearn.torch_utils.flop_count import SkipWideProducts, flops_by_module
from structlearn.torch_utils.restore_state import trial_pass
from structlearn.torch_utils.train_eval_modes import evaluating
from structlearn.training.model_analysis import ModelAnalysis

SHORT_LENGTH: Final = 19
"""Tokens of a shortened sequence. A prime, so that it is not taken for a width."""
LONG_SEQUENCE: Final = 256
"""Tokens from which a pass on the host is worth avoiding."""


class ShardedAnalysis(ModelAnalysis):
    """Makes each pass once in the life of a run. Only the rank that `writes` saves the results."""

    def __init__(self, config: Config, *, writes: bool) -> None:
        self._config, self._writes, self._path = config, writes, Path(config.run_dir, ANALYSIS_FILE)
        self._results: dict[str, Any] = {}
        self._fingerprint, self._shortens = "", False

    def begin(self, model: nn.Module, example: Batch) -> None:
        """Load the results that are about this model, and find out whether it takes short sequences."""
        self._fingerprint = _fingerprint(self._config, model, example)
        if is_resumable(self._path.parent):
            # torch raises RuntimeError if the writing rank replaces the file while this one maps it.
            with suppress(OSError, SafetensorError, ValueError, KeyError, RuntimeError):
                results, metadata = read_safetensors(self._path)
                if metadata["fingerprint"] == self._fingerprint:
                    self._results = map_tensors(torch.clone, results)  # the mapped file will be replaced
        self._shortens = self.result("takes short sequences", lambda: _takes_short_sequences(model, example))

    def shortened[T](self, inputs: T) -> T:
        """Return short sequences, if the model takes them; otherwise the same object."""
        return shorten_sequences(inputs) if self._shortens else inputs

    def result[T](self, name: str, compute: Callable[[], T]) -> T:
        """Return a kept result, or compute and keep it."""
        if name not in self._results:
            self._results[name] = compute()
            if self._writes:
                self._save()
        return cast("T", self._results[name])

    def structure(self, name: str, model: nn.Module, trace: Callable[[], Structure]) -> Structure:
        """Return a kept structure, or trace and keep it."""
        return structure_from_state(model, self.result(name, lambda: structure_state(trace())))

    def flops_by_module(self, model: nn.Module, example: Example) -> dict[str, float]:
        """Count once for each size of the model. This needs the full length, but not the values of the products."""

        def count() -> dict[str, float]:
            with SkipWideProducts():  # type: ignore[no-untyped-call]  # torch's base class
                return flops_by_module(model, example)

        return self.result(f"flops {hash_identity(_shapes(model, example))}", count)

    def _save(self) -> None:
        with suppress(OSError, TypeError):  # a full disk, or an object in the example: a resume is only slower
            tensors, metadata = to_flat_state(self._results)
            with replacing_atomically(self._path, only_writer=True) as temporary:
                save_safetensors(temporary, tensors, metadata | {"fingerprint": self._fingerprint})


def shorten_sequences[T](batch: T) -> T:
    """Cut integer tensors of the shape [samples, positions] to `SHORT_LENGTH`, and others with as many positions."""
    if isinstance(batch, tuple) and batch and isinstance(batch[-1], KeywordArguments):
        return cast("T", (*shorten_sequences(batch[:-1]), KeywordArguments(shorten_sequences(batch[-1]))))
    lengths = _long_lengths(batch)
    mask = batch.get("attention_mask") if isinstance(batch, Mapping) else None
    is_left_padded = isinstance(mask, Tensor) and mask.dim() == 2 and not mask[:, 0].all()
    kept = slice(-SHORT_LENGTH, None) if is_left_padded else slice(SHORT_LENGTH)

    def shorten(tensor: Tensor) -> Tensor:
        return tensor[:, kept].contiguous() if tensor.dim() > 1 and tensor.shape[1] in lengths else tensor

    return cast("T", map_tensors(shorten, batch))


def has_long_sequences(batch: Batch) -> bool:
    """Return whether a batch has sequences of at least `LONG_SEQUENCE` tokens."""
    return max(_long_lengths(batch), default=0) >= LONG_SEQUENCE


def find_model_call(model: nn.Module, example: Batch) -> ModelCall:
    """Return how a model on the host takes a batch. Its trial with labels gets short sequences, if it takes them."""
    is_long_tree = not isinstance(example, Tensor) and has_long_sequences(example)
    shortens = is_long_tree and _takes_short_sequences(model, example)
    return ModelCall.for_model(model, shorten_sequences(example) if shortens else example)


def _long_lengths(batch: Batch) -> set[int]:
    tokens = [tensor for tensor in iter_tensors(batch) if tensor.dim() == 2 and not tensor.is_floating_point()]
    return {tensor.shape[1] for tensor in tokens if tensor.shape[1] > SHORT_LENGTH}


def _takes_short_sequences(model: nn.Module, example: Batch) -> bool:
    if not _long_lengths(example) or any(map(nn.parameter.is_lazy, model.parameters())):
        return False
    try:
        short = map_tensors(torch.clone, shorten_sequences(example))
        with trial_pass(model), evaluating(model), torch.no_grad():
            ModelCall.from_signature(model, short)(model, short)
    except Exception:  # noqa: BLE001 - the user's model may need its length, or a GPU
        return False
    return True


def _shapes(model: nn.Module, example: Batch) -> dict[str, Any]:
    return {
        "parameters": [parameter.shape for parameter in model.parameters() if not nn.parameter.is_lazy(parameter)],
        "example": [tensor.shape for tensor in iter_tensors(example)],
    }


def _fingerprint(config: Config, model: nn.Module, example: Batch) -> str:
    """Hash what the results depend on: options, layers, sizes, versions, and the files that define the layers."""
    modules = {base.__module__ for layer in model.modules() for base in type(layer).__mro__}
    files = [Path(getattr(sys.modules.get(name), "__file__", None) or "") for name in sorted(modules)]
    return hash_identity(
        {
            "options": repr((config.model, config.pruning, config.data.batch_size > 1)),
            "layers": [(name, type(layer).__name__) for name, layer in model.named_modules()],
            "sources": [
                custom_source_checksums([config]),
                *(source_checksum(file) for file in files if file.is_file()),
            ],
            "versions": software_versions(""),
            **_shapes(model, example),
        }
    )
