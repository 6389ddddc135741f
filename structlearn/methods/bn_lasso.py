"""The `bn_lasso` method: model slimming, which prunes channels by their BatchNorm scales."""

from typing import TYPE_CHECKING, Annotated, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.used_values import OFF
from structlearn.methods.method import Setting, is_torch_sgd
from structlearn.methods.options import Flag, NonNegative, section
from structlearn.methods.scala import add_scaling
from structlearn.methods.unit_pruning import PlainPenaltyPruning

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from structlearn.pruning.pruner import StrengthPruner
    from structlearn.structure import Structure


@section
class bn_lasso(PlainPenaltyPruning):
    """Network slimming: an L1 penalty on the scales of BatchNorms. Channels with a small scale are removed.

    The model needs BatchNorms, or `scaling`, which adds them. The scales start at 1, so AdamW needs a rate near 0.01 to
    reach a `target`.

    Give a `target` or a `strength`. With a `target`, the default optimizer is `auto`, unless `proximal` is true.
    """

    name: Literal["bn_lasso"] = "bn_lasso"
    strength: NonNegative = 1e-3
    """Factor of the penalty in the loss of a mini-batch. It has its default only beside a `target`."""
    threshold: NonNegative = defaults.PRUNING_THRESHOLD
    """Remove a unit when the absolute value of its scale is below this."""
    proximal: Flag | None = None
    """Apply the penalty by a proximal step after each optimizer step, instead of through the gradient. Scales then
    become exactly 0; with the gradient, they hover above the threshold. Needs ``optimizer: {name: sgd}``; null: true
    with that optimizer.
    """
    scaling: Annotated[Literal["uniform", "sqrt_log", "inverse"] | None, OFF] = None
    """Add a scaling before each layer, as `scala` does, and a BatchNorm after each layer that has none; then train with
    ``optimizer: {name: sgd, lr: 1, momentum: 0}``. null: leave the model as it is."""

    penalizes_scales = True

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the method takes proximal steps: by default, whenever the optimizer allows them."""
        return sgd if self.proximal is None else self.proximal

    def convert(self, model: "nn.Module", setting: Setting) -> "nn.Module":
        """Add scalings and BatchNorms, if ``scaling`` says so."""
        return model if self.scaling is None else add_scaling(model, self.scaling, setting, batch_norm=True)

    def _pruner(self, structure: "Structure", setting: Setting, optimizer: "Optimizer") -> "StrengthPruner":
        from structlearn.pruning import BnLasso

        return BnLasso(
            structure, strength=self.strength, threshold=self.threshold,
            proximal=self.shrinks(sgd=is_torch_sgd(optimizer)), **self._phase_options(optimizer),
        )  # fmt: skip
