"""The `clip` method: gradient clipping by the global norm."""

from typing import TYPE_CHECKING, Literal

from structlearn.interfaces.step_hook import StepHook
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Flag, Positive, section

if TYPE_CHECKING:
    from torch import Tensor, nn


@section
class clip(Method):
    """Clip the gradient to a maximum global norm, after penalties have added their gradients.

    Alrao's heads are excluded: each learns from its own loss, whose gradient is unrelated to the norm of the others.
    Sparse gradients stay sparse.
    """

    name: Literal["clip"] = "clip"
    norm: Positive = 1.0
    """Largest 2-norm of the gradient, over all parameters together."""
    shorten: Flag = True
    """Shorten proximal steps by the clipping factor, too; otherwise clipping strengthens the penalty relative to the
    loss.
    """

    key = ""  # a run has optimizer.clip_norm
    last = True
    can_shard = True

    def act(self, model: "nn.Module", setting: Setting) -> Clipping:
        """Return the hook that clips the gradients before each step."""
        return Clipping(model, self.norm, shorten=self.shorten)


class Clipping(StepHook):
    """A step hook that clips the gradients of all parameters except Alrao's heads."""

    can_move = True
    last_norm: "Tensor | None" = None
    """The norm of the last step's gradients, before they were clipped."""

    def __init__(self, model: "nn.Module", norm: float, *, shorten: bool) -> None:
        from structlearn.torch_utils.model_traits import model_traits

        heads = {id(head) for module in model.modules() for head in model_traits(module).head_parameters().values()}
        self.parameters = [parameter for parameter in model.parameters() if id(parameter) not in heads]
        self._norm, self._shorten = norm, shorten

    def before_step(self) -> "Tensor | None":
        """Clip the gradients, and return the factor by which proximal steps are shortened."""
        from structlearn.torch_utils.sparse_gradients import clip_gradient_norm

        length = self.last_norm = clip_gradient_norm(self.parameters, self._norm)
        if not self._shorten:
            return None
        return (self._norm / (length + 1e-6)).clamp(max=1.0)  # the factor that torch has taken
