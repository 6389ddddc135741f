"""The `budget` method: structured pruning to a given size."""

from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from structlearn.methods.method import Setting
from structlearn.methods.options import Flag, section
from structlearn.methods.size_target import AnySize, SizeTarget
from structlearn.methods.unit_pruning import UnitRemoval, units_field
from structlearn.sizes import ALL_UNITS, UnitKind

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from structlearn.budget import BudgetPruner
    from structlearn.regularizers import Regularizer
    from structlearn.structure import Structure


@section
class budget(UnitRemoval, SizeTarget):
    """Prunes the model to a size early in training, by removing the units that the loss needs least for their cost."""

    name: Literal["budget"] = "budget"
    sizes: Annotated[tuple[AnySize, ...], Field(max_length=16)] = ()
    """Several sizes from one run, the largest first: the model is pruned to each and then fine-tuned. They are FLOPs,
    unless `parameters` or `latency` is given, which is then the last size."""
    distill: Flag | None = None
    """Also learn from the outputs of the uncut model, as with the regularizer `distill`. null: if the model is
    pretrained, has no other teacher, and distillation suits the task."""
    units: Annotated[tuple[UnitKind, ...], *units_field(*ALL_UNITS)] = ALL_UNITS
    """What may be removed. channels: those of convolutions, linear and recurrent layers; heads: attention heads; width:
    channels under LayerNorm, RMSNorm or GroupNorm, such as a transformer's embedding width; blocks: whole residual
    blocks."""
    uniform: Flag = False
    """All layers keep one shape, and the heads their proportion to the width, so that the model's own configuration
    can describe it: a model of transformers then loads with `from_pretrained`. false: each layer finds its own size."""

    @property
    def size_target(self) -> SizeTarget:
        """The size to prune to."""
        return self

    def _earlier_sizes(self) -> tuple[float | str, ...]:
        return self.sizes

    def attach(self, model: "nn.Module", setting: Setting) -> "Regularizer | None":
        """Attach the distillation from the uncut model."""
        from structlearn.regularizers import SelfDistillation, distillation_obstacle

        optional = self.distill is None
        if self.distill is False or (
            optional and (setting.is_task_assumed or distillation_obstacle(model, setting.task))
        ):
            return None
        distillation, pretrained = SelfDistillation(model, task=setting.task, optional=optional), setting.keeps(model)
        if not pretrained:
            distillation.enabled, distillation.has_trained_outputs = not optional, False
        if distillation.enabled and setting.inputs is not None:
            try:
                distillation.check_teacher(setting.inputs)
            except ValueError:  # the model returns no logits
                if not optional:
                    raise
                distillation.enabled = False
        return distillation

    def prune(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "BudgetPruner":
        """Return the pruner for the model."""
        from structlearn.budget import BudgetPruner

        limit, schedule = self.limit_and_schedule(structure, setting, uniform=self.uniform)
        return BudgetPruner(limit, schedule, merges=setting.keeps(structure.model))
