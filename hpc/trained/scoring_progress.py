"""How far a run has got with its whole scores, so that the next job continues where a stop has interrupted them."""

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Self

import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import Tensor

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.files.safetensors_state import read_safetensors
from structlearn.hpc.locks.atomic_write import open_atomically
from structlearn.hpc.task.metrics.metric_set import MetricSet
from structlearn.hpc.task.recurrent_state import RecurrentState
from structlearn.hpc.task.score import Score
from structlearn.hpc.task.task import Task
from structlearn.tasks.batch_tree import Batch
from structlearn.tasks.model_call import ForwardFn


class ScoringStoppedError(BaseException):
    """The ranks must stop. It is no `Exception`, which scoring would report as an error of the user's model."""


@dataclass
class ScoringProgress:
    """The state of scoring several models on several splits.

    Attributes:
        must_stop: asked before each batch but the first of a job, so that every job makes progress.
        models: the number of models whose scores are stored. A model counts again for each named test set.
        scores: the next model's scores on the splits that are complete.
        batches: the number of scored batches of the next split.
        tensors: their sums, the states of their metrics, and the hidden states that follow them.
    """

    must_stop: Callable[[], bool] = lambda: False
    models: int = 0
    scores: dict[str, Any] = field(default_factory=dict)
    batches: int = 0
    tensors: dict[str, list[Tensor]] = field(default_factory=dict)
    _has_scored: bool = False
    _is_stopped: bool = False

    @classmethod
    def load(cls, path: Path, key: str, must_stop: Callable[[], bool]) -> Self:
        """Return the progress that was saved with this key, or else none."""
        try:
            flat, metadata = read_safetensors(path)
            models, scores, batches, lengths = json.loads(metadata[key])
        except OSError, SafetensorError, KeyError:
            return cls(must_stop)
        tensors = {name: [flat[f"{name}/{i}"].clone() for i in range(length)] for name, length in lengths.items()}
        return cls(must_stop, models, scores, batches, tensors)

    def save(self, path: Path, key: str) -> None:
        """Write the progress. `key` stands for all that the scores depend on."""
        flat = {
            f"{name}/{index}": tensor.to("cpu", memory_format=torch.contiguous_format, copy=True)
            for name, tensors in self.tensors.items()
            for index, tensor in enumerate(tensors)
        }
        lengths = {name: len(tensors) for name, tensors in self.tensors.items()}
        facts = json.dumps([self.models, self.scores, self.batches, lengths])
        path.parent.mkdir(exist_ok=True)
        with open_atomically(path) as file:
            file.write(safetensors.torch.save(flat, {key: facts}))

    def begin_next_model(self) -> None:
        """Count the present model, and forget its scores, complete or not."""
        self.models, self.scores, self.batches, self.tensors = self.models + 1, {}, 0, {}

    def evaluate(self, model: ForwardFn, batches: Iterable[Batch], task: Task, what: str, metrics: MetricSet) -> Score:
        """Score the rest of a split, and return the score of all its batches. Raises ScoringStoppedError."""
        recurrent, earlier = RecurrentState(model), self.tensors
        hidden = [[h, c] for h, c in zip(earlier.get("h", ()), earlier.get("c", ()), strict=True)]
        recurrent.load_state_dict(hidden, task.device)
        observe = metrics.update if metrics.entries else None
        with torch.no_grad(), task.scoring():
            sums = task.score_sums(recurrent.wrap(model), self._until_stop(batches), observe).cpu()
        if earlier:
            sums += earlier["sums"][0]
            metrics.merge_packed([packed.numpy().tobytes() for packed in earlier["metrics"]])
        if not self._is_stopped:
            self.batches, self.tensors = 0, {}
            return metrics.finish(task.score_from_sums(sums.tolist()), SingleProcess(), what)
        self.tensors = {
            "sums": [sums],
            "metrics": [torch.frombuffer(bytearray(packed), dtype=torch.uint8) for packed in metrics.pack_states()],
            "h": [h for h, _ in recurrent.state_dict()],
            "c": [c for _, c in recurrent.state_dict()],
        }
        raise ScoringStoppedError

    def _until_stop(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for batch in islice(batches, self.batches, None):
            if self._has_scored and self.must_stop():
                self._is_stopped = True
                return
            self._has_scored = True
            self.batches += 1
            yield batch
