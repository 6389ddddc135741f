"""The columns of predictions for one batch, for each kind of task."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.custom_task import CustomTask
from structlearn.hpc.task.task import Task
from structlearn.hpc.trained.export_inputs import select_outputs
from structlearn.hpc.trained.prediction_files import Arrays
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, count_samples, describe_tree, iter_tensors
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.target_kinds import TARGET_KINDS


@dataclass
class Predictor:
    """Runs a model on batches, and returns arrays with a row for each sample.

    Attributes:
        labels: names of the outputs.
        scaler: by which a regression's outputs are standardized.
        probabilities: whether to add the probabilities of all classes.
    """

    model: ForwardFn
    task: Task
    labels: Sequence[str]
    scaler: TargetScaler | None
    probabilities: bool
    _names: npt.NDArray[Any] = field(default_factory=lambda: np.array([], str))

    @torch.no_grad()
    def columns(self, batch: Batch, *, with_targets: bool, exact_targets: Tensor | None = None) -> Arrays:
        """Return the columns of a batch.

        Args:
            batch: the batch, on the model's device.
            with_targets: whether to add its targets, as `target`.
            exact_targets: those of a regression, before they were rounded to float32.

        Raises:
            RunError: the model returns nothing for each sample.
        """
        outputs, targets = self._compute_outputs(batch)
        targets = targets.cpu() if with_targets and isinstance(targets, Tensor) else None
        if not self._are_predictions(outputs):
            return _as_arrays(outputs, count_samples(batch)) | _to_columns(targets, "target", count_samples(batch))
        outputs = outputs.cpu().to(torch.promote_types(outputs.dtype, torch.float32))
        match self.task.kind:
            case "regression":
                if self.scaler is not None:
                    outputs = outputs * self.scaler.std + self.scaler.mean
                targets = targets if targets is None or exact_targets is None else exact_targets
                found = {"prediction": outputs, "target": targets}
                return {key: _squeeze_single_target(each.numpy()) for key, each in found.items() if each is not None}
            case "multilabel":
                found = {
                    "prediction": (outputs > 0).to(torch.int8),
                    "probability": outputs.sigmoid(),
                    "target": targets,
                }
                return {key: each.numpy() for key, each in found.items() if each is not None}
            case "segmentation":
                return self._masks(outputs, targets, batch)
        return self._classes(outputs, targets, batch)

    def _compute_outputs(self, batch: Batch) -> tuple[Any, Any]:
        """Return outputs and targets. A causal language model keeps its last position, whose target is not known."""
        task = self.task
        if isinstance(task, CustomTask) and hasattr(task.user, "predict"):
            return task.predict(self.model, batch)
        with task.autocast():
            outputs = select_outputs(task.call(self.model, batch))
        return outputs, replace(task.call, pads_targets=True).targets(batch)

    def _are_predictions(self, outputs: Any) -> bool:
        """Return whether outputs predict the targets of a built-in kind. A custom task may train for anything."""
        if self.task.kind not in TARGET_KINDS or not isinstance(outputs, Tensor) or not outputs.is_floating_point():
            return False
        if not isinstance(self.task, CustomTask):
            return True
        axes = {"sequence": {3}, "segmentation": {3, 4, 5}}.get(self.task.kind, {2})
        return outputs.dim() in axes and outputs.shape[TARGET_KINDS[self.task.kind].class_axis] == len(self.labels)

    def _classes(self, outputs: Tensor, targets: Tensor | None, batch: Batch) -> Arrays:
        if len(self._names) < outputs.shape[-1]:  # the data may lack the last classes or tokens
            self._names = np.array([*self.labels, *map(str, range(len(self.labels), outputs.shape[-1]))])
        probabilities = outputs.softmax(-1)
        mask = batch.get("attention_mask") if isinstance(batch, Mapping) else None
        if isinstance(mask, Tensor) and mask.shape == outputs.shape[:-1]:
            padding = (mask == 0).cpu()
            probabilities[padding] = torch.nan
        else:
            padding = torch.zeros(outputs.shape[:-1], dtype=torch.bool)
        probability, best = probabilities.max(-1)
        found = {"class": self._name(best.masked_fill(padding, IGNORE_INDEX)), "probability": probability.numpy()}
        found |= {"probabilities": probabilities.numpy()} if self.probabilities else {}
        return found if targets is None else found | {"target": self._name(targets)}

    def _name(self, classes: Tensor) -> npt.NDArray[Any]:
        numbers = classes.long().numpy()
        return np.where(numbers == IGNORE_INDEX, "", self._names[numbers.clip(min=0)])

    def _masks(self, outputs: Tensor, targets: Tensor | None, batch: Batch) -> Arrays:
        images = next(iter_tensors(batch))
        outputs = TARGET_KINDS["segmentation"].align(outputs, images if targets is None else targets)[0]
        dtype = torch.int16 if outputs.shape[1] <= torch.iinfo(torch.int16).max else torch.int32
        found = {"mask": outputs.argmax(1).to(dtype).numpy()}
        found |= {"probabilities": outputs.softmax(1).numpy()} if self.probabilities else {}
        return found if targets is None else found | {"target": targets.to(dtype).numpy()}


def _as_arrays(outputs: Any, samples: int) -> Arrays:
    """Return the values of any output that have a row for each sample. Raises RunError if there are none."""
    if not (found := _to_columns(outputs, "" if isinstance(outputs, Mapping) else "prediction", samples)):
        raise RunError(
            f"the outputs for {samples} samples are {describe_tree(outputs)}, without a row for each; return `logits` "
            f"from the model, or give the task a method predict(model, batch) that returns such a tensor"
        )
    return {f"prediction_{key}" if key in {"sample", "target", "outputs"} else key: each for key, each in found.items()}


def _to_columns(tree: Any, name: str, samples: int) -> Arrays:
    if isinstance(tree, Tensor):
        tree = (tree.float() if tree.dtype == torch.bfloat16 else tree).cpu().numpy().copy()
    elif isinstance(tree, list) and all(isinstance(each, str | int | float) for each in tree):
        tree = np.array(tree)
    if isinstance(tree, np.ndarray):
        return {name: tree} if tree.shape[:1] == (samples,) and tree.dtype.kind != "O" else {}
    entries = tree.items() if isinstance(tree, Mapping) else enumerate(tree) if isinstance(tree, tuple) else ()
    found: Arrays = {}
    for key, each in entries:
        found |= _to_columns(each, f"{name}_{key}" if name else str(key), samples)
    return found


def _squeeze_single_target(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the values of a single target as one column."""
    return values[:, 0] if values.ndim == 2 and values.shape[1] == 1 else values
