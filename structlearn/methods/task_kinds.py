"""What methods need to know about the kind of task: whether they suit it, and where its classes are."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from torch import nn

    from structlearn.methods.method import Setting, Task

_TASK_NAMES: Final = {"multilabel": "a multi-label task", "custom": "a task with a loss of its own"}


def refuse_tasks(setting: "Setting", reason: str, *tasks: "Task") -> None:
    """Raise ValueError, with the reason, if the task is one of those that a method does not suit."""
    if setting.task in tasks:
        raise ValueError(f"{reason}, and this is {_TASK_NAMES.get(setting.task, f'a {setting.task}')}; leave it out")


def class_options(model: "nn.Module", setting: "Setting") -> dict[str, int]:
    """Return the `classes` and their `axis` for a regularizer of targets; nothing if the output layer shows them.

    A segmentation model may end in any layer, so its classes are counted in its output for the example.
    """
    from structlearn.torch_utils.example_inputs import call_on_copy, example_arguments
    from structlearn.torch_utils.model_outputs import find_logits

    if setting.task != "segmentation" or setting.inputs is None:
        return {}
    logits = find_logits(call_on_copy(model, example_arguments(model, setting.inputs)))
    return {} if logits is None else {"classes": logits.shape[1], "axis": 1}
