"""The calls that `structlearn.optimizer` adds to the optimizer that it returns, which may be of any class."""

from typing import Any

from torch import nn
from torch.optim import Optimizer

from structlearn.torch_utils.model_hooks import Handle
from structlearn.torch_utils.optimizer_traits import OptimizerTraits
from structlearn.training.user_loop.given_parameters import BareParameters
from structlearn.training.user_loop.handover import Handover
from structlearn.training.user_loop.late_parameters import held_parameters
from structlearn.training.user_loop.loop import UserLoop


class OptimizerControls:
    """Gives an optimizer `eval`, `train`, `explain` and `close`, except those that it has itself.

    Attributes:
        lazy_hooks: The hooks that wait for lazy modules to get their shapes.
    """

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._model, self._optimizer = model, optimizer
        self._loop: UserLoop | None = None
        self._handover: Handover | None = None
        self.lazy_hooks: list[Handle] = []
        self._is_closed = False
        for call in (self.eval, self.train, self.explain, self.close):
            if getattr(type(optimizer), call.__name__, None) in {None, OptimizerTraits.explain}:
                setattr(optimizer, call.__name__, call)
        optimizer.register_step_pre_hook(self._before_step)

    def connect(self, handover: Handover) -> None:
        """Receive the training, once it has begun."""
        self._handover, self._loop = handover, handover.loop
        self._optimizer.register_load_state_dict_pre_hook(self._before_use, prepend=True)

    def eval(self) -> None:
        """Give the parameters their final weights, to evaluate or save them."""
        if self._loop is None or self._loop.evaluation is None or not self._loop.evaluation.is_active:
            return
        if isinstance(self._model, BareParameters):
            self.train()
            self._model.eval()
        else:
            self._loop.evaluation.request_average()

    def train(self) -> None:
        """Give the parameters their training weights back."""
        if self._loop is None or self._loop.evaluation is None:
            return
        self._loop.evaluation.restore()
        if isinstance(self._model, BareParameters):
            if not self._model.training:
                self._model.train()
            self._loop.loads.follow_unseen_load()

    def explain(self) -> str:
        """Return what the optimizer has decided by itself. That of `auto` has its own account."""
        rates = ", ".join(f"{float(group['lr']):.3g}" for group in self._optimizer.param_groups if group.get("lr"))
        return (
            f"{type(self._optimizer).__name__} trains with the options that it was given"
            f"{f' (learning rate {rates})' if rates else ''}. Only auto chooses rates and judges layers."
        )

    def close(self) -> None:
        """End the training: the model keeps its final weights, and loses all hooks. A second call does nothing."""
        if self._handover is not None and not self._is_closed:
            if isinstance(self._model, BareParameters):
                self.train()
            self._handover.close()
        while self.lazy_hooks:
            self.lazy_hooks.pop().remove()
        self._is_closed = True

    def _before_use(self, *_: Any) -> None:
        if self._is_closed:
            raise RuntimeError("this optimizer is closed; to train further, call structlearn.optimizer again")
        if isinstance(self._model, BareParameters):
            self._model.extend(held_parameters(self._optimizer))

    def _before_step(self, *_: Any) -> None:
        self._before_use()
        if isinstance(self._model, BareParameters):
            if not self._model.training:
                raise RuntimeError("this step follows optimizer.eval(); call optimizer.train() before its forward pass")
            self.train()


class ControlledOptimizer(OptimizerControls, Optimizer):
    """For type checkers: what `structlearn.optimizer` returns. The optimizer keeps its own class."""
