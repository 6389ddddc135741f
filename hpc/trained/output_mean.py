"""The mean prediction of several models that run one after the other, kept in a temporary file."""

import math
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryFile
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import logsigmoid

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.hpc.task.final_activation import as_logits
from structlearn.hpc.task.recurrent_state import RecurrentState
from structlearn.hpc.task.task import require_logits
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.target_kinds import TARGET_KINDS


class OutputMean:
    """Averages probabilities or, for a regression, outputs in the units of the targets. Memory holds one batch.

    Probabilities are summed as logarithms, so that a confident mistake keeps a finite loss. The file has the values of
    all samples in a row: models may use different batch sizes, unless the shape of an output depends on its batch.
    """

    def __init__(self) -> None:
        self._file = TemporaryFile()  # noqa: SIM115 - closed by __exit__
        self._members = self._layout = 0
        self._batches: list[tuple[torch.Size, np.dtype[Any]]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    @contextmanager
    def adding(self, network: TrainedModel, *, carry_state: bool = False) -> Iterator[ForwardFn]:
        """Yield a function in place of a model, which adds its outputs to the mean. Call it on all samples in order.

        Args:
            network: the model.
            carry_state: let recurrent layers that were trained so keep their state from batch to batch.

        Raises:
            ConfigError: the outputs have other shapes than those of the earlier models.
        """
        model = RecurrentState(network.model).wrap(network.model) if carry_state else network.model
        add, layout = np.add if network.output_kind == "regression" else np.logaddexp, 0
        self._batches = []
        self._file.seek(0)

        def forward(*positional: Any, **keywords: Any) -> Any:
            nonlocal layout
            output = model(*positional, **keywords)
            terms = _to_terms(require_logits(output).cpu(), network)
            values = terms.flatten().numpy()
            self._batches.append((terms.shape, values.dtype))
            layout = zlib.crc32(str(terms.shape[1:]).encode() * len(terms), layout)
            start = self._file.tell()
            if len(before := self._file.read(values.nbytes)) == values.nbytes:
                with np.errstate(invalid="ignore"):  # a member that has diverged
                    values = add(np.frombuffer(before, values.dtype), values)
            self._file.seek(start)
            self._file.write(values.tobytes())
            return output

        yield forward
        if self._members and layout != self._layout:
            raise ConfigError(
                f"{network.run_dir}: its outputs have other shapes than those of the members before it; take runs with "
                f"the same outputs and, if batches are padded, the same data.batch_size and evaluation.batch_size"
            )
        self._members, self._layout = self._members + 1, layout

    def replay(self, last: TrainedModel) -> ForwardFn:
        """Return a function in place of the model that was added last. It returns the mean for each of its batches."""
        batches = iter(self._batches)
        self._file.seek(0)

        def forward(*_: Any, **__: Any) -> Tensor:
            shape, dtype = next(batches)
            sums = np.frombuffer(self._file.read(shape.numel() * dtype.itemsize), dtype)
            return _to_outputs(torch.tensor(sums).view(shape), self._members, last).to(last.device, torch.float32)

        return forward


def _gives_probabilities(network: TrainedModel) -> bool:
    return network.loss_facts is not None and network.loss_facts.are_probabilities


def _to_terms(outputs: Tensor, network: TrainedModel) -> Tensor:
    """Return what is summed: log-probabilities, for multi-label of yes and of no, or values in the targets' units."""
    match network.output_kind:
        case "regression":
            scaler, values = network.scaler, outputs.double()
            return values if scaler is None else values * scaler.std + scaler.mean
        case "multilabel":
            logits = as_logits(outputs.float(), of_classes=False) if _gives_probabilities(network) else outputs
            return logsigmoid(torch.stack([logits, -logits], -1).float())
        case kind:
            logits = as_logits(outputs.float(), of_classes=True) if _gives_probabilities(network) else outputs.float()
            return logits.log_softmax(TARGET_KINDS[kind].class_axis)


def _to_outputs(sums: Tensor, members: int, network: TrainedModel) -> Tensor:
    """Return the mean in the form of a model's outputs: logits, or values that are standardized like its own."""
    match network.output_kind:
        case "regression":
            scaler, mean = network.scaler, sums / members
            return mean if scaler is None else (mean - scaler.mean) / scaler.std
        case "multilabel":
            logits = sums[..., 0] - sums[..., 1]
            return logits.sigmoid() if _gives_probabilities(network) else logits
        case _:
            logits = sums - math.log(members)
            return logits.exp() if _gives_probabilities(network) else logits
