"""Distillation from the model itself, as it was before it was pruned."""

import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.inspection.is_pretrained import is_trained_matrix
from structlearn.interfaces.process_group import Collectives
from structlearn.interfaces.replicas import Replicas
from structlearn.migrations.method_states import upgrade_distillation_state
from structlearn.regularizers.distillation import Distillation, FrozenTeacher, Prediction, has_teacher
from structlearn.regularizers.feature_matching import FeatureMatching, remove_feature_hooks
from structlearn.regularizers.output_layer import find_output_layer
from structlearn.regularizers.regularizer import Regularizers
from structlearn.structure import Structure
from structlearn.torch_utils.example_inputs import LABEL_KEYS, Example
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.model_outputs import output_field, with_logits

SHARPNESS: Final = 4.0
"""The exponent of the teacher's weight. On small MLPs, a stale teacher cost up to 2.2 points with 1, and 1.5 with 3.
With 10 it cost 1.1, but on 200 samples a good teacher gained 3.0 points in place of 4.1."""


class SelfDistillation(Distillation):
    """Distillation whose teacher is a copy of the uncut model. The teacher's weights are part of its state.

    The copy is made in :meth:`begin`. If the output layer is new, its logits are noise: then :attr:`waits_for_cut`,
    and whoever prunes the model calls :meth:`set_teacher` right before the first cut. There is no term until then.

    Only a teacher with trained outputs also teaches its hidden features (:class:`FeatureMatching`). Otherwise these
    have not adapted to the task, and would hold the model back.

    The teacher counts only as far as it predicts the present targets. Let r be the likelihood of a sample's targets
    under the teacher, divided by that under the model; in a regression, the model's squared error divided by the
    teacher's. The sample's term has the weight w(r) = min(1, r)^4. Features are shared by all samples, so their term
    has the weight w of the product of the batch's r. With a custom loss, or with only the model's own, r is 1 for the
    whole batch, or 0 if the teacher's loss is the higher.

    A teacher that is right on just some samples would still tilt the model towards these, which cost up to 5 points. So
    the weights are multiplied by w of the batch's geometric mean of r. A copy from before the first cut has only begun
    to learn the task; its factor is the fraction of the training that is left, which is the same on all ranks.

    This needs no state and no exchange. Rejected: one weight from running means of both losses. It drops a good teacher
    once the model has memorized a small training set, which is where a teacher helps most.

    Args:
        model: The model.
        task: What its outputs mean.
        optional: Whether training continues without distillation, after a warning, if that fails.

    Attributes:
        enabled: Whether :meth:`begin` starts to distill. A loaded state overrides it, since a resumed training may be
            built with random weights.
        has_trained_outputs: Whether all outputs were trained for this task; None: detect it from the weights.
        waits_for_cut: Whether the teacher is copied right before the first cut.
    """

    def __init__(self, model: nn.Module, *, task: str, optional: bool = False) -> None:
        super().__init__(model, None, task=task)
        self.enabled, self.optional = True, optional
        self._has_forward = "forward" in vars(model)
        self.has_trained_outputs: bool | None = None
        self.waits_for_cut = False
        self._features: FeatureMatching | None = None
        self._task = task
        self._ranks: Collectives = Replicas(model)
        self._loss_of: Callable[[Any], Tensor] | None = None
        """A custom loss, as a function of a model's output for the last batch."""
        self._batch_weight: Tensor | float = 1.0
        """The teacher's weight for the last batch as a whole."""

    def decide(self, *, pretrained: bool, example: Example | None) -> None:
        """Set :attr:`enabled` and :attr:`has_trained_outputs` for the model's present weights, before :meth:`begin`.

        Raises:
            ValueError: the model returns no logits for the example, and distillation is not optional.
        """
        self.enabled, self.has_trained_outputs = pretrained or not self.optional, None if pretrained else False
        if self.enabled and example is not None:
            try:
                self.check_teacher(example)
            except ValueError:
                if not self.optional:
                    raise
                self.enabled = False

    def begin(self, structure: Structure, remaining: Callable[[], float], ranks: Collectives | None = None) -> None:
        """Make the teacher of the initial weights, unless the model has another one, or a new output layer.

        In a torch.distributed group, all ranks call this, and rank 0 decides: only it may have loaded the weights.

        Args:
            structure: The structure of the model, which is still uncut.
            remaining: Returns the fraction of the training that is left.
            ranks: The ranks that take rank 0's teacher; by default those of torch.distributed.
        """
        self._ranks = ranks or self._ranks
        self.match_features(structure, remaining)
        enabled = self.enabled and not (self.optional and has_teacher(self.model))
        if enabled and self.has_trained_outputs is None:
            self.has_trained_outputs = _has_trained_output_layer(self.model)
        enabled, self.has_trained_outputs = self._ranks.broadcast_value([enabled, self.has_trained_outputs])
        if not enabled:
            return
        self._register_hooks()
        self.waits_for_cut = not self.has_trained_outputs
        if self.has_trained_outputs:
            self.set_teacher(self.model)

    def match_features(self, structure: Structure, remaining: Callable[[], float]) -> None:
        """Match the features of this structure, before its first cut. The arguments are those of :meth:`begin`."""
        self._features = FeatureMatching(structure, remaining)

    def set_teacher(self, teacher: nn.Module) -> None:
        """Learn from a frozen copy of this model; in a torch.distributed group, of rank 0's. All ranks call this."""
        super().set_teacher(teacher)
        assert self.teacher is not None
        for tensor in (*self.teacher.parameters(), *self.teacher.buffers()):
            tensor.data = self._ranks.broadcast(tensor.data)

    def copy_of(self, teacher: nn.Module) -> nn.Module:
        """Return a copy of the model that computes with its own weights."""
        other = copy_model(teacher)  # with `variational`, its mean weights
        if not self._has_forward:  # accelerate has set one on the instance, which may still call the original
            vars(other).pop("forward", None)
        return other

    def observe_criterion(self, loss_of: Callable[[Any], Tensor]) -> None:
        """Judge the teacher's next prediction by this loss."""
        if self.teacher is not None:
            self._loss_of = loss_of

    def loss(self, targets: Tensor | None) -> Tensor | None:
        """Return the term of the last batch, once there is a teacher."""
        if self.teacher is None or self._features is None:
            return super().loss(targets)
        try:
            with self._features.comparing(self.teacher) as feature_terms:
                term = super().loss(targets)
            return None if term is None else sum((self._batch_weight * features for features in feature_terms), term)
        except ValueError as error:
            if not self.optional:
                raise
            self._give_up(str(error))
            return None

    def _term(
        self, student: Prediction, teacher: Prediction, targets: Tensor | None, kwargs: Mapping[str, Any]
    ) -> Tensor:
        """Return the divergence of a batch, in which each sample counts as far as the teacher predicts it."""
        self._divergence.check_outputs(student.logits, teacher.logits)
        labels = _class_labels(kwargs, student.logits) if targets is None else targets
        log_ratios = self._log_likelihood_ratios(student, teacher, labels)
        if log_ratios is None:
            if self.optional:
                raise ValueError("its outputs cannot be compared with the targets, so it may not suit these data")
            self._batch_weight = 1.0
            return self._divergence(student.logits, teacher.logits, targets)
        self._batch_weight = _teacher_weight(log_ratios.sum())
        factor: Tensor | float = 1.0
        if not self.has_trained_outputs:
            factor = self._remaining_share()
        elif student.logits.dim() <= 2:  # the r of a sequence or a mask is that of many targets already
            factor = _teacher_weight(log_ratios.mean())
        return self._divergence(student.logits, teacher.logits, targets, factor * _teacher_weight(log_ratios))

    def _remaining_share(self) -> float:
        return 1.0 if self._features is None else self._features.remaining()

    @torch.no_grad()
    def _log_likelihood_ratios(self, student: Prediction, teacher: Prediction, targets: Tensor | None) -> Tensor | None:
        """Return log r for each sample, or one for the batch; None if nothing shows it."""
        loss_of, self._loss_of = self._loss_of, None
        if loss_of is not None:
            with suppress(RuntimeError):  # a loss that takes derivatives of the outputs cannot judge a teacher
                return _batch_log_ratio(loss_of(_copied_output(student)), loss_of(_copied_output(teacher)))
        student_loss = self._divergence.sample_losses(student.logits, targets)
        teacher_loss = self._divergence.sample_losses(teacher.logits, targets)
        if student_loss is None or teacher_loss is None:
            return _batch_log_ratio(output_field(student.output, "loss"), output_field(teacher.output, "loss"))
        if self._task == "regression":
            student_loss, teacher_loss = student_loss.log(), teacher_loss.log()
        return (student_loss - teacher_loss).nan_to_num(0.0, 1e4, -1e4)  # both may be infinite

    def restructured(self) -> None:
        """Forget the last call, and find the teacher's counterparts of the remaining units."""
        super().restructured()
        if self.teacher is not None and self.has_trained_outputs and self._features is not None:
            self._features.restructured()

    def missed(self) -> None:
        """Continue without a teacher."""
        if self.teacher is not None or self.waits_for_cut:
            self._give_up("the loss did not come from run.loss(outputs, targets)")

    def _give_up(self, reason: str) -> None:
        self.remove()
        warnings.warn(
            f"the model is pruned without distillation from its uncut form: {reason}. With distill=False there is no "
            f"such warning",
            stacklevel=2,
        )

    def remove(self) -> None:
        """Remove the hooks, and release the teacher."""
        if self._is_listening:  # otherwise they are those of another teacher
            super().remove()
        remove_feature_hooks(self.model)
        self.waits_for_cut = False

    def state_dict(self) -> dict[str, Any]:
        """Return the teacher's weights, and when it is copied; nothing if there is no distillation."""
        if self.teacher is None and not self.waits_for_cut:
            return {}
        weights = None if self.teacher is None else dict(self.teacher.state_dict())
        return {
            "waits_for_cut": self.waits_for_cut,
            "has_trained_outputs": self.has_trained_outputs,
            "teacher": weights,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the result of :meth:`state_dict`, before the model is pruned as it was then."""
        if not state:
            self.remove()
            return
        state = upgrade_distillation_state(state)
        self._register_hooks()
        self.waits_for_cut, self.has_trained_outputs = bool(state["waits_for_cut"]), bool(state["has_trained_outputs"])
        if state["teacher"] is None:
            self._teacher = None
            return
        uncut = self.copy_of(self.model if self.teacher is None else self.teacher)
        uncut.load_state_dict(state["teacher"])
        self._teacher = FrozenTeacher(uncut)


def _teacher_weight(log_ratio: Tensor) -> Tensor:
    return (SHARPNESS * log_ratio.clamp(max=0.0)).exp()


def _batch_log_ratio(student_loss: Tensor | None, teacher_loss: Tensor | None) -> Tensor | None:
    """Return log r from two losses whose unit is not known: 0, or minus infinity if the teacher's is the higher."""
    if student_loss is None or teacher_loss is None:
        return None
    return torch.where(teacher_loss.mean() <= student_loss.mean(), 0.0, -torch.inf)


def _copied_output(prediction: Prediction) -> Any:
    """Return a model's output with a copy of its logits, which a custom loss may modify."""
    return with_logits(prediction.output, prediction.logits.clone(), output_field(prediction.output, "loss"))


def _class_labels(kwargs: Mapping[str, Any], logits: Tensor) -> Tensor | None:
    """Return the classes that a model was given for its own loss, if there is one for each row of its logits."""
    labels = next((kwargs[key] for key in LABEL_KEYS if key in kwargs), None)
    if not isinstance(labels, Tensor) or labels.is_floating_point() or logits.dim() != 2:
        return None
    return labels if labels.shape == logits.shape[:1] else None


def _has_trained_output_layer(model: nn.Module) -> bool:
    """Return whether the output layer shows that it was trained. A small one may not, and then counts as new."""
    try:
        return is_trained_matrix(find_output_layer(model).weight())
    except ValueError:
        return False


def find_self_distillation(regularizers: Regularizers) -> SelfDistillation | None:
    """Return the distillation from the uncut model, if a training has one."""
    return next((found for found in regularizers.each if isinstance(found, SelfDistillation)), None)


def declare_trained_outputs(regularizers: Regularizers, trained: bool | None) -> None:
    """Say, before there is an optimizer, whether all outputs of a pretrained model are trained; None: not known."""
    if trained is not None and (distillation := find_self_distillation(regularizers)):
        distillation.has_trained_outputs = trained
