"""Distillation from the model itself, as it was before it was pruned."""

from __future__ import annotations

import warnings
from typing import TYPE_CHECKING, Any

from structlearn.is_pretrained import has_learned_structure
from structlearn.process_group import Collectives
from structlearn.regularizers.distillation import Distillation, FrozenTeacher, has_teacher
from structlearn.regularizers.feature_matching import FeatureMatching, remove_feature_hooks
from structlearn.regularizers.output_layer import find_output_layer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from torch import Tensor, nn

    from structlearn.structure import Structure


class SelfDistillation(Distillation):
    """Distillation whose teacher is a copy of the uncut model. The teacher's weights are part of its state.

    The copy is made in :meth:`begin`. If the output layer is new, its logits are noise: then :attr:`waits_for_cut`,
    and whoever prunes the model calls :meth:`set_teacher` right before the first cut. There is no term until then.

    Only a teacher with trained outputs also teaches its hidden features (:class:`FeatureMatching`). Otherwise these
    have not adapted to the task, and would hold the model back.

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

    def begin(self, structure: Structure, remaining: Callable[[], float]) -> None:
        """Make the teacher of the initial weights, unless the model has another one, or a new output layer.

        In a torch.distributed group, all ranks call this, and rank 0 decides: only it may have loaded the weights.

        Args:
            structure: The structure of the model, which is still uncut.
            remaining: Returns the fraction of the training that is left.
        """
        self.match_features(structure, remaining)
        enabled = self.enabled and not (self.optional and has_teacher(self.model))
        if enabled and self.has_trained_outputs is None:
            self.has_trained_outputs = _has_trained_output_layer(self.model)
        enabled, self.has_trained_outputs = self._collectives().agree([enabled, self.has_trained_outputs])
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
        collectives = self._collectives()
        for tensor in (*self.teacher.parameters(), *self.teacher.buffers()):
            tensor.data = collectives.first(tensor.data)

    def _collectives(self) -> Collectives:
        return Collectives(next(self.model.parameters()).device)

    def copy_of(self, teacher: nn.Module) -> nn.Module:
        """Return a copy of the model that computes with its own weights."""
        other = super().copy_of(teacher)
        if not self._has_forward:  # accelerate has set one on the instance, which may still call the original
            vars(other).pop("forward", None)
        return other

    def loss(self, targets: Tensor | None) -> Tensor | None:
        """Return the term of the last batch, once there is a teacher."""
        if self.teacher is None or self._features is None:
            return super().loss(targets)
        try:
            with self._features.comparing(self.teacher) as feature_terms:
                term = super().loss(targets)
            return None if term is None else sum(feature_terms, term)
        except ValueError as error:
            if not self.optional:
                raise
            self._give_up(str(error))
            return None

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
        self._register_hooks()
        self.waits_for_cut, self.has_trained_outputs = (
            bool(state["waits_for_cut"]),
            bool(state.get("has_trained_outputs")),
        )
        if state["teacher"] is None:
            self._teacher = None
            return
        uncut = self.copy_of(self.model if self.teacher is None else self.teacher)
        uncut.load_state_dict(state["teacher"])
        self._teacher = FrozenTeacher(uncut)


def _has_trained_output_layer(model: nn.Module) -> bool:
    """Return whether the output layer shows that it was trained. A small one may not, and then counts as new."""
    try:
        return has_learned_structure(find_output_layer(model).weight())
    except ValueError:
        return False
