"""Notes on batches that a built-in task can train on, but that were probably meant otherwise."""

from collections.abc import Iterator

from torch import Tensor

from structlearn.hpc.data import BatchLoader, DataSet
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import describe_tree, iter_tensors, split_batch


def batch_notes(task: SupervisedTask, dataset: DataSet, loader: BatchLoader) -> Iterator[str]:
    """Yield messages for the user about the first training batch, if the task was tried on it."""
    if task.typical_count is None:
        return
    batch, is_stream = loader.first_batch(), dataset.train.is_stream
    inputs, targets = split_batch(batch)
    tensors = list(iter_tensors(inputs))
    if task.kind == "regression" and task.criterion is None:
        if ((targets == 0) | (targets == 1) | (targets == IGNORE_INDEX)).all() and (targets == 1).any():
            yield (
                "data: the targets of a batch are zeros and ones, and are scored as numbers, by the mean squared "
                "error; for binary cross-entropy set data.task: multilabel, and for masks segmentation"
            )
    elif task.kind == "multilabel" and task.criterion is not None and (targets == IGNORE_INDEX).any():
        yield f"loss: it gets the unknown labels as {IGNORE_INDEX}, and must mask them out; those of torch.nn do not"
    elif task.kind == "sequence":
        if not task.call.shifts_labels and any(_is_copy(targets, each) for each in tensors):
            yield (
                "data: the targets equal the inputs, and the model does not shift them, so it learns to copy; for a "
                "language model, give the next token at each position"
            )
        if is_stream and all(each.is_floating_point() and each.shape[:2] == targets.shape for each in tensors):
            yield (
                f"data: each item of the stream is taken for one sample, a sequence, so a batch is "
                f"{describe_tree(batch)}; if the items are batches already, join them in data.collate"
            )


def _is_copy(targets: Tensor, inputs: Tensor) -> bool:
    """Return whether the labelled targets, of more than two classes, are the inputs at the same positions."""
    if inputs.shape != targets.shape:
        return False
    labelled = targets != IGNORE_INDEX
    return bool((inputs == targets)[labelled].all()) and len(targets[labelled].unique()) > 2
