"""Knowledge distillation: a frozen teacher's outputs as additional targets (Hinton, Vinyals and Dean 2015)."""

import warnings
import zlib
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from typing import Any, ClassVar, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_positive
from structlearn.arguments.signatures import read_signature
from structlearn.regularizers.class_order import class_names, match_classes
from structlearn.regularizers.distillation_loss import TASKS, DistillationLoss
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks
from structlearn.structure.recurrent_state.state_hook import with_uncut_states
from structlearn.torch_utils.example_inputs import (
    LABEL_KEYS,
    Example,
    call_on_copy,
    call_with_arguments,
    example_arguments,
    place_arguments,
)
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.model_outputs import find_logits, with_logits
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.recomputation import is_recomputing, retap_input, tap_input
from structlearn.torch_utils.restore_state import preserve_rng_state

_NO_LOGITS: Final = "distillation needs a model that returns a tensor, or an object or dict with `logits`"
COMPARED_BATCHES: Final = 50
"""After this many batches, a given teacher's loss is compared with the student's. That waits for the device, once."""


class Prediction(NamedTuple):
    """A model's whole output for a batch, and the logits in it."""

    logits: Tensor
    output: Any


class Distillation(Regularizer):
    """Knowledge distillation: adds weight T^2 KL(softmax(teacher / T) || softmax(student / T)) to the loss.

    In a multi-label task each label has two classes, yes and no. In a regression the term is the weight times the mean
    squared difference of the outputs. Positions whose target is -100 do not count. In a training loop::

        distillation = Distillation(model, teacher)
        for x, y in batches:
            loss = cross_entropy(model(x), y) + distillation.loss(y)

    The teacher runs in :meth:`loss`, in evaluation mode and without gradients, with the arguments and the autocast of
    the model's last call. So other passes through the model, as for counting FLOPs, never run it. It is no submodule:
    neither the model's state nor its copies have it.

    The teacher always has the given weight, since it may know better than the targets. There is a warning if its loss
    on the first 50 batches is more than twice the student's. If both models name their classes in ``config.id2label``,
    these are matched by name.

    Args:
        model: The student. It returns a tensor, or an object with `logits`.
        teacher: A model with the same arguments and outputs. It is copied, and the copy follows the student's device
            and dtype. None: there is no term until :meth:`set_teacher`.
        weight: Factor of the term.
        temperature: T, by which the logits of both are divided.
        task: What the outputs mean, as in :func:`structlearn.prepare`.

    Raises:
        ValueError: an option is out of range, the model has a teacher already, or :func:`distillation_obstacle` finds
            one. In :meth:`loss`: the outputs of the two do not fit each other, or the targets.

    Reference:
        Hinton, Vinyals and Dean, Distilling the Knowledge in a Neural Network, 2015.
    """

    def __init__(
        self,
        model: nn.Module,
        teacher: nn.Module | None,
        *,
        weight: float = defaults.DISTILLATION_WEIGHT,
        temperature: float = defaults.DISTILLATION_TEMPERATURE,
        task: str = "classification",
    ) -> None:
        super().__init__(model)
        if obstacle := distillation_obstacle(model, task):
            raise ValueError(obstacle)
        check_choice("task", task, TASKS)
        self.weight = check_positive("weight", weight, zero=True)
        self._divergence = DistillationLoss(task, check_positive("temperature", temperature))
        self._teacher: FrozenTeacher | None = None
        self._last, self._is_listening = _LastCall(), False
        self._compared_losses: list[Tensor] | None = []
        """The student's and the teacher's loss of each of the first batches; None: they have been compared."""
        if teacher is not None:
            self.set_teacher(teacher)

    def _register_hooks(self) -> None:
        if self._is_listening:
            return
        if has_teacher(self.model):
            raise ValueError("this model has a teacher already, and takes only one; leave one of them out")
        self.model.register_forward_pre_hook(self._last.before, with_kwargs=True, prepend=True)
        self.model.register_forward_hook(self._last.after)
        self._is_listening = True

    @property
    def teacher(self) -> nn.Module | None:
        """The frozen copy of the teacher, if there is one."""
        return None if self._teacher is None else self._teacher.model

    def set_teacher(self, teacher: nn.Module) -> None:
        """Learn from a frozen copy of this model from now on."""
        self._register_hooks()
        self._teacher = FrozenTeacher(self.copy_of(teacher))
        match_classes(self._teacher.model, class_names(self.model))

    def copy_of(self, teacher: nn.Module) -> nn.Module:
        """Return a copy of a model, in evaluation mode and without the hooks of training."""
        return copy_model(teacher, predicts=True)

    def check_teacher(self, example: Example) -> None:
        """Raise ValueError if the teacher fails on an example that the model takes, or has other outputs for it."""
        arguments = example_arguments(self.model, example)
        try:
            output = call_on_copy(self.model, arguments)
        except ValueError:  # it may need another device
            return
        if (logits := find_logits(output)) is None:
            raise ValueError(_NO_LOGITS)
        if self._teacher is None:
            return
        like = self._first_weight(logits)
        args, kwargs = call_with_arguments(lambda *a, **k: (a, k), place_arguments(self.model, arguments, like.device))
        try:
            with preserve_rng_state(like.device):
                taught = self._teacher.logits(_Call(*_cloned((args, kwargs)), None), like)
        except Exception as error:
            raise ValueError(
                f"the teacher fails on inputs that the model takes ({error}); give one with the same arguments"
            ) from error
        self._divergence.check_outputs(logits, taught)

    def _first_weight(self, default: Tensor) -> Tensor:
        return next((each for each in self.model.parameters() if each.is_floating_point()), default)

    def loss(self, targets: Tensor | None) -> Tensor | None:
        """Run the teacher on the model's last batch, and return the term; None in evaluation and without a teacher."""
        call, student = self._last.take()
        if self._teacher is None or not self.weight or not self.model.training:
            return None
        if call is None:
            raise ValueError(
                "distillation needs the arguments of the model, which was not called since the last loss; call "
                "model(...) as a whole, once for each loss"
            )
        if student is None:
            raise ValueError(_NO_LOGITS)
        teacher = self._teacher.predict(call, self._first_weight(student.logits))
        return self.weight * self._term(student, teacher, targets, call.kwargs)

    def _term(
        self, student: Prediction, teacher: Prediction, targets: Tensor | None, _kwargs: Mapping[str, Any]
    ) -> Tensor:
        """Return the term of a batch, without its weight."""
        term = self._divergence(student.logits, teacher.logits, targets)
        if not torch.compiler.is_compiling() and not term.is_meta:
            self._warn_of_poor_teacher(student.logits, teacher.logits, targets)
        return term

    def _warn_of_poor_teacher(self, student: Tensor, teacher: Tensor, targets: Tensor | None) -> None:
        if self._compared_losses is None:
            return
        losses = [self._divergence.sample_losses(logits, targets) for logits in (student, teacher)]
        if losses[0] is None or losses[1] is None:
            return
        self._compared_losses.append(torch.stack([losses[0].sum(), losses[1].sum()]))
        if len(self._compared_losses) < COMPARED_BATCHES:
            return
        student_loss, teacher_loss = torch.stack(self._compared_losses).sum(0).tolist()
        self._compared_losses = None
        if teacher_loss > 2 * student_loss > 0:
            warnings.warn(
                f"distill: on {COMPARED_BATCHES} batches, the teacher's loss is {teacher_loss / student_loss:.1f} "
                f"times the model's, so it may hold the model back; check that it was trained on such data, with the "
                f"classes in this order, or lower the weight",
                stacklevel=2,
            )

    def restructured(self) -> None:
        """Forget the last call, whose graph has the old shapes. The teacher is not pruned."""
        self._last.take()

    def remove(self) -> None:
        """Remove the hooks, and release the teacher."""
        remove_hooks(self.model, _LastCall)
        self._last.take()
        self._teacher, self._is_listening = None, False

    def state_dict(self) -> dict[str, Any]:
        """Return a checksum of the teacher's weights as they were given."""
        return {} if self._teacher is None else {"checksum": self._teacher.checksum}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raise ValueError unless the state is that of a training with the same teacher, or its checksum is None."""
        if dict(state) not in (self.state_dict(), {"checksum": None}):
            raise ValueError(
                "the teacher has other weights than the one that this training has learned from so far; give that "
                "one, or start a new training"
            )


def has_teacher(model: nn.Module) -> bool:
    """Return whether a :class:`Distillation` acts on a model."""
    return has_hook_of(model, _LastCall)


def distillation_obstacle(model: nn.Module, task: str) -> str:
    """Return why a model cannot learn from a teacher, and what to do; empty if it can."""
    if task == "custom":
        return (
            "distillation compares logits or predictions, and what the outputs of a custom task mean is not known; "
            "call the teacher in that task's loss instead"
        )
    if model_traits(model).has_heads:
        return "distillation needs one output, and alrao trains several output layers; take another optimizer"
    if any(getattr(each, "carries", None) is True for each in model.modules()):
        return (
            "distillation gives the teacher one batch at a time, without the recurrent state that this model carries "
            "from the batch before; set data.carry: false"
        )
    return ""


class _Call(NamedTuple):
    """The arguments of a call of the student, and the dtype of autocast during it; None: it was off."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    autocast: torch.dtype | None


class _LastCall:
    """Forward hooks that keep the student's last call in training, and its prediction. A copy of it starts empty."""

    structural: ClassVar = False

    def __init__(self) -> None:
        self._call: _Call | None = None
        self._prediction: Prediction | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _LastCall, ()

    def before(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Keep copies of the arguments: the student may change them in place."""
        if model.training and not is_recomputing():
            args, kwargs = _cloned(with_uncut_states(model, args, kwargs))
            self._call, self._prediction = _Call(args, kwargs, None), None

    def after(self, model: nn.Module, _args: Any, output: Any) -> None:
        """Keep the prediction, and the state of autocast on its device."""
        logits = find_logits(output) if model.training else None
        if logits is not None and is_recomputing():
            retap_input(self, logits)
        elif logits is not None and self._call is not None:
            tapped = tap_input(self, logits)
            self._prediction = Prediction(tapped, output if tapped is logits else with_logits(output, tapped))
            if not logits.is_meta and torch.is_autocast_enabled(logits.device.type):
                self._call = _Call(self._call.args, self._call.kwargs, torch.get_autocast_dtype(logits.device.type))

    def take(self) -> tuple[_Call | None, Prediction | None]:
        """Return the call and the prediction, and forget them."""
        taken, self._call, self._prediction = (self._call, self._prediction), None, None
        return taken


class FrozenTeacher:
    """Takes over a model in evaluation mode. Its weights never change, so deep copies of a training share it."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model.requires_grad_(requires_grad=False)
        self.model.zero_grad()
        self.checksum = _checksum(self.model)
        self._unknown_keys = _labels_not_taken(self.model)

    def __deepcopy__(self, _memo: dict[int, Any]) -> FrozenTeacher:
        return self

    def logits(self, call: _Call, like: Tensor) -> Tensor:
        """Return the logits of :meth:`predict`."""
        return self.predict(call, like).logits

    @torch.no_grad()
    def predict(self, call: _Call, like: Tensor) -> Prediction:
        """Return the prediction for a call of the student, on the device and with the dtype of its weight `like`."""
        own = next((each for each in self.model.parameters() if each.is_floating_point()), None)
        if own is None or own.device != like.device:
            self.model.to(like.device)
        if own is not None and own.dtype != like.dtype:
            self.model.to(like.dtype)
        kwargs = {key: each for key, each in call.kwargs.items() if key not in self._unknown_keys}
        with nullcontext() if call.autocast is None else torch.autocast(like.device.type, call.autocast):
            output = self.model(*call.args, **kwargs)
        if (logits := find_logits(output)) is None:
            raise ValueError(
                f"the teacher returns a {type(output).__name__}; it must return a tensor, or an object or dict with "
                f"`logits`"
            )
        return Prediction(logits, output)


def _cloned(arguments: tuple[tuple[Any, ...], dict[str, Any]]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    args, kwargs = tree_map_only(Tensor, lambda each: each.detach().clone(), arguments)
    return args, kwargs


def _labels_not_taken(model: nn.Module) -> set[str]:
    """Return the keywords for targets that a model has no parameter for. A student may take them for its own loss."""
    with suppress(ValueError):  # compiled code may have no signature
        parameters = read_signature(model.forward).parameters
        if not any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            return set(LABEL_KEYS) - parameters.keys()
    return set()


def _checksum(model: nn.Module) -> int:
    found = 0
    for each in model.state_dict().values():
        if isinstance(each, Tensor) and not (each.is_meta or each.is_quantized):
            values = each.to_dense().cpu().contiguous().view(-1)
            found = zlib.crc32(values.view(torch.uint8).numpy().data, found)
    return found
