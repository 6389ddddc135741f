"""How a training makes the trial passes by which it learns about its model."""

from collections.abc import Callable

from torch import nn

from structlearn.structure import Structure
from structlearn.tasks.batch_tree import Batch
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.flop_count import flops_by_module


class ModelAnalysis:
    """Makes every pass when it is asked for, on the inputs as they are. A sharded run has a subclass that saves."""

    def begin(self, model: nn.Module, example: Batch) -> None:
        """Take note of the new model, before the first pass."""

    def shortened[T](self, inputs: T) -> T:
        """Return the inputs for a pass whose result does not depend on their length."""
        return inputs

    def result[T](self, name: str, compute: Callable[[], T]) -> T:
        """Return the result of passes, which consists of plain values and tensors."""
        return compute()

    def structure(self, name: str, model: nn.Module, trace: Callable[[], Structure]) -> Structure:
        """Return the structure of an uncut model."""
        return trace()

    def flops_by_module(self, model: nn.Module, example: Example) -> dict[str, float]:
        """Return the FLOPs of each module of the model or of a pruned copy, for one sample."""
        return flops_by_module(model, example)
