"""Extra passes of a run's task that leave its training as it is."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from torch import nn

from structlearn.hpc.task.loss_reduction import preserve_loss_state
from structlearn.hpc.task.task import Task
from structlearn.torch_utils.restore_state import preserve_values, trial_pass


@contextmanager
def undoing_passes(model: nn.Module, task: Task) -> Iterator[None]:
    """Restore whatever forward and backward passes may change. That includes the weights of `Embedding(max_norm)`."""
    stateful = [
        task.regularizers,
        *task.regularizers.each,
        getattr(task, "criterion", None),
        getattr(task, "user", None),
    ]
    with trial_pass(model), preserve_values(model.parameters()), ExitStack() as stack:
        for each in stateful:
            stack.enter_context(preserve_loss_state(each, task.device))
        yield
