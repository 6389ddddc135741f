"""The task: all that the training loop knows about batches, losses and scores."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from structlearn.hpc.config.sections.data_common import ChannelAxis
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.task.compiled_model import CompiledModel, LossOfOutput
from structlearn.hpc.task.score import Score
from structlearn.methods.method import Task as TaskKind
from structlearn.regularizers import Regularizers
from structlearn.tasks.batch_tree import Batch, describe_tree, map_tensors
from structlearn.tasks.model_call import ForwardFn, ModelCall
from structlearn.tasks.objective import BatchLoss, Objective
from structlearn.tasks.target_kinds import CUSTOM_KIND, TARGET_KINDS, TargetKind
from structlearn.torch_utils.example_inputs import MISSING_GRADIENTS
from structlearn.torch_utils.model_outputs import find_logits
from structlearn.torch_utils.train_eval_modes import evaluating

Observer = Callable[[Any, Any], None]
"""Called with the outputs and targets of each evaluated batch. It must not modify them."""
BatchReduction = Literal["mean", "weighted", "sum"]


@dataclass(eq=False)
class Task(ABC):
    """What a model is trained for. Batches are opaque to the loop: only the task looks inside.

    No method that is called for each batch may synchronize with the device.
    """

    kind: TaskKind
    """What the targets are."""
    device: torch.device
    """Where the batches are."""
    precision: torch.dtype
    """Precision of the forward pass; it runs under autocast unless this is float32."""
    outputs: int = 0
    """Number of classes or targets; 0 if it is not known."""
    regularizers: Regularizers = field(default_factory=Regularizers)
    """They change the targets of a step and add to its loss. Weight penalties act after the backward pass instead."""
    call: ModelCall = field(default_factory=ModelCall)
    """How the model takes a batch."""
    typical_count: float | None = None
    """The count of a batch that has the weight 1, if batches differ in it. It must be the same on all ranks."""
    metric_names: Sequence[str] = ()
    """Keys of `Score.metrics` that the task computes itself."""
    needs_gradients: bool = False
    """Whether the user's code differentiates even in an evaluation, as a force field does."""
    field_axis: ChannelAxis = None
    """The axis of the fields in a sample's targets, as ``data.channel_axis`` declares it."""

    @cached_property
    def target_kind(self) -> TargetKind:
        """The formulas of the task's kind."""
        return TARGET_KINDS.get(self.kind, CUSTOM_KIND)

    @property
    def objective(self) -> Objective:
        """The way from the model's output to the loss, in the model's present mode."""
        return Objective(self.target_kind, self.call, self.regularizers, in_float32=True)

    @property
    @abstractmethod
    def batch_reduction(self) -> BatchReduction:
        """How the losses of a step's batches combine: in a plain mean, a mean by `BatchLoss.weight`, or a sum."""

    @property
    def is_joint(self) -> bool:
        """Whether the loss of a set of samples cannot be computed from the losses of its batches."""
        return False

    @property
    def has_top5(self) -> bool:
        """Whether there is a top-5 accuracy."""
        return False

    @property
    def gives_probabilities(self) -> bool:
        """Whether the outputs for classes or labels are probabilities, and not logits."""
        return False

    @property
    def user_objects(self) -> list[object]:
        """The user's loss or task, which may have state."""
        return []

    @property
    def user_object(self) -> Any:
        """The one of these that has the state, without a `partial` around it; None if there is none."""
        return next((each.func if isinstance(each, partial) else each for each in self.user_objects), None)

    @contextmanager
    def scoring(self) -> Iterator[None]:
        """Put the user's loss or task into evaluation mode, so that held-out samples do not change it."""
        with ExitStack() as stack:
            for user in self.user_objects:
                for module in _modules_of(user):
                    stack.enter_context(evaluating(module))
            yield

    def allowing_gradients[T](self, call_user: Callable[[], T]) -> T:
        """Return the result of the user's code. If that fails because gradients are off, it gets them from now on."""
        if torch.is_grad_enabled():
            return call_user()
        if not self.needs_gradients:
            try:
                return call_user()
            except RuntimeError as error:
                if not MISSING_GRADIENTS.search(str(error)):
                    raise
                self.needs_gradients = True
        with torch.enable_grad():
            result = call_user()
        is_plain = isinstance(result, Tensor | tuple | list | dict)
        detached: T = map_tensors(Tensor.detach, result) if is_plain else result
        return detached

    @property
    def compiles_loss(self) -> bool:
        """Whether the loss is compiled with the model. A user's code is not: it may have state, or wait for values."""
        return False

    def compile(self, model: nn.Module) -> ForwardFn:
        """Return the compiled form of a model, to pass to the other methods."""
        return CompiledModel(model) if self.compiles_loss else torch.compile(model)

    @abstractmethod
    def batch_loss(self, model: ForwardFn, batch: Batch) -> BatchLoss:
        """Run the forward pass on a training batch, and return its loss."""

    def total_loss(self, model: ForwardFn, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return (the loss to minimize, with the regularizers' terms; the detached loss to record) for a batch."""
        found = self.batch_loss(model, batch)
        return found.total(), found.reported

    def forward(self, model: ForwardFn, batch: Batch) -> Any:
        """Return what the model returns for a batch, in the task's precision."""
        with self.autocast():
            return self.allowing_gradients(partial(self.call, model, batch))

    def forward_to_loss(self, model: ForwardFn, batch: Batch, loss_of: LossOfOutput) -> BatchLoss:
        """Return the loss of what the model returns for a batch. A model from :meth:`compile` does both in a graph."""
        if isinstance(model, CompiledModel) and not model.has_hooks:
            found: BatchLoss = self.forward(partial(model.call_with_loss, loss_of), batch)
            return found
        return loss_of(self.forward(model, batch))

    def logits(self, output: Any) -> Tensor:
        """Return the logits of a model's output that have a target. Raises RunError if it has no logits."""
        return self.call.shift_logits(require_logits(output))

    def run_model(self, model: ForwardFn, batch: Batch) -> None:
        """Run the forward pass on a batch, only for its effect on the model, such as BatchNorm's statistics."""
        self.allowing_gradients(partial(self.call, model, batch))

    @abstractmethod
    def predict(self, model: ForwardFn, batch: Batch) -> tuple[Any, Any]:
        """Return the model's outputs for a batch, and the targets that they predict (None if the batch has none)."""

    @abstractmethod
    def score_sums(self, model: ForwardFn, batches: Iterable[Batch], observe: Observer | None = None) -> Tensor:
        """Evaluate batches, and return float64 sums that ranks can add. Their number does not depend on the batches."""

    @abstractmethod
    def score_from_sums(self, sums: Sequence[float]) -> Score:
        """Return the score for the sums of all ranks."""

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state of the user's loss or task; empty if that cannot save and load one."""
        user = self.user_object
        return dict(user.state_dict()) if hasattr(user, "state_dict") and hasattr(user, "load_state_dict") else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore what :meth:`state_dict` returned."""
        if state and hasattr(self.user_object, "load_state_dict"):
            self.user_object.load_state_dict(state)

    def autocast(self) -> AbstractContextManager[None]:
        """Return the context of the forward pass."""
        return nullcontext() if self.precision == torch.float32 else _autocast(self.device, self.precision)


def _modules_of(user: object) -> list[nn.Module]:
    """Return a user's object if it is a module, and else the modules among its attributes."""
    if isinstance(user, nn.Module):
        return [user]
    return [value for value in getattr(user, "__dict__", {}).values() if isinstance(value, nn.Module)]


@contextmanager
def _autocast(device: torch.device, precision: torch.dtype) -> Iterator[None]:
    """Compute in 16 bits. Switch oneDNN off on CPUs where it cannot (AVX2): torch would give it LSTMs, and fail."""
    before = torch.backends.mkldnn.enabled
    if before and torch.backends.mkldnn.is_available():
        name = "fp16" if precision == torch.float16 else "bf16"
        torch.backends.mkldnn.enabled = getattr(torch.ops.mkldnn, f"_is_mkldnn_{name}_supported")()  # none is public
    try:
        with torch.autocast(device.type, dtype=precision):
            yield
    finally:
        torch.backends.mkldnn.enabled = before


def weighted_sum(mean: Tensor, weight: Tensor) -> Tensor:
    """Return [mean * weight, weight] in float64. A mean over nothing, which is nan, counts as 0."""
    return torch.stack([torch.where(weight == 0, 0.0, mean.double() * weight), weight.double()])


def require_logits(output: Any) -> Tensor:
    """Return the result of :func:`find_logits`. Raises RunError if there is none."""
    if (logits := find_logits(output)) is None:
        raise RunError(
            f"model: it returns {describe_tree(output)}, but predictions are needed here; return a tensor, or an "
            f"object or dict with `logits`"
        )
    return logits
