"""The `auto` and `schedule_free` methods: Schedule-Free AdamW, with a learning rate that it chooses or is given."""

from typing import TYPE_CHECKING, Any, Final, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.method import Setting
from structlearn.methods.optimizer_method import OptimizerMethod, mark_auto_decay
from structlearn.methods.options import Fraction, Natural, NonNegative, OneOrTwo, Positive, initial_decay, section

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn

    from structlearn.schedule_free import AutoRate, ScheduleFreeAdamW, ScheduleFreeAverage

AUTO_SETTING: Final = defaults.AUTO_SETTING


@section
class ScheduleFreeMethod(OptimizerMethod):
    """Options common to `auto` and `schedule_free`. Both evaluate and export an average of the weights."""

    weight_decay: NonNegative | Literal["auto"] = 0.0
    """Decoupled weight decay, as in AdamW. `auto` sets it from the validation loss."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalizations."""

    averages_weights = True
    can_reset = False  # the average is in the optimizer's state

    @property
    def needs_validation(self) -> bool:
        """Whether `weight_decay` is `auto`."""
        return self.weight_decay == "auto"

    def optimizer_class(self) -> "type[ScheduleFreeAdamW]":
        """Return the class of the optimizer."""
        from structlearn.schedule_free import ScheduleFreeAdamW

        return ScheduleFreeAdamW

    def optimizer(self, parameters: "Iterable[Any]") -> "ScheduleFreeAdamW":
        """Return the optimizer for parameters or parameter groups."""
        optimizer = self._create_optimizer(parameters, initial_decay(self.weight_decay))
        mark_auto_decay(optimizer, self.weight_decay)
        return optimizer

    def _create_optimizer(self, parameters: "Iterable[Any]", weight_decay: Any) -> "ScheduleFreeAdamW":
        raise NotImplementedError


@section
class auto(ScheduleFreeMethod):
    """Schedule-Free AdamW that chooses its learning rate, needs no schedule or warm-up, and recovers from divergence.

    The rate is 0.6 times the initial loss over the 1-norm of the gradient: Polyak's step size for sign descent (Polyak
    1969). The norm is a running geometric mean over every fourth of the first 200 steps. The initial loss is the mean
    of the first four steps, or 2 if that is unknown or not positive. The rate warms up over 40 steps. With w the median
    root mean square of the weight matrices:

    - From scratch, it is between 0.01 w (with BatchNorms: 0.2 w) and 0.01. From step 5,000 it falls with the inverse
      square root of the steps.
    - For a pretrained model, it is between 0.002 w (with BatchNorms: 0.02 w) and twice that, and falls from step 500.
      Without layer normalization, the upper bound doubles every 25 steps from step 100 to 200. Untrained linear layers
      get 30 times the rate. No rate exceeds 0.01.

    Afterwards the gradient is checked every 16 steps, and the averaged weights are copied every 64. If the gradient is
    not finite, or 1,000 times its usual size, training continues from that copy with a third of the rate, at most five
    times. No batch is repeated. Huge gradients in the first four steps are not detected, because these define what is
    usual.

    In your own loop, the notes of `schedule_free` apply, and:

    - Call `run.optimizer()` without arguments. `run.learning_rate` is the chosen rate; the logger `structlearn` reports
      it (INFO) and each recovery (WARNING).
    - A scheduler, or an `lr` that the script sets, is ignored with one warning. But 0 freezes a parameter group, and a
      group whose `lr` is more than a hundredth of the highest one gets that fraction of the rate.
    - Take the loss from `run.loss`. When you accumulate gradients, divide it by the number of batches. The size of any
      other loss is estimated from its gradient at the model's outputs, which is rougher.
    - The rate is chosen again when unfrozen or added parameters more than double the trained weights.
    - Clip with `clip`. `clip_grad_norm_` hides the size of the gradient, so the rate may get too high.
    """

    name: Literal["auto"] = "auto"
    weight_decay: NonNegative | Literal["auto"] | None = None  # type: ignore[assignment]
    """Decoupled weight decay, for the parameters that `decay` names. `auto` sets it from the validation loss. null: 0.1
    for the weight matrices of layers, and none for other parameters."""
    rule: OneOrTwo = 2
    """1 is for trainings that began with it: Adam's direction, no default weight decay, and a rate from the first
    losses (those of `run.loss`) and gradients. A stored run or state brings its own rule."""

    chooses_lr = True

    def _create_optimizer(self, parameters: "Iterable[Any]", weight_decay: Any) -> "ScheduleFreeAdamW":
        from structlearn.schedule_free.auto_optimizer import AutoOptimizer

        has_default = self.weight_decay in {None, "auto"}
        return AutoOptimizer(
            parameters, weight_decay=weight_decay or 0.0, has_default_decay=has_default, rule=self.rule
        )

    def act(self, model: "nn.Module", setting: Setting) -> "AutoRate":
        """Return the hook that chooses the rate, recovers from divergence, and provides the average."""
        from structlearn.schedule_free import AutoRate

        return AutoRate(model, pretrained=setting.trained, ranks=setting.ranks)


@section
class schedule_free(ScheduleFreeMethod):
    """Schedule-Free AdamW (Defazio et al. 2024), with the defaults of its authors: a learning rate, but no schedule.

    Gradients are computed at the training weights, and the result is their running average. There is no
    `optimizer.train()` or `optimizer.eval()` to call.

    - `run.export_model()` and `run.model.state_dict()` have the average. So has the model itself from `eval()` to
      `train()`, for `generate`, submodules and copies too; that takes one more copy of the weights. A loop that trains
      in evaluation mode gets the average only without gradients.
    - In training mode, the parameters and copies of the model have the training weights. `optimizer.state_dict()` holds
      these too, for an exact resume. Loading other weights into the model starts a new average.
    - BatchNorm statistics are recomputed for the average, on the process's latest 1,024 training samples (at most 128
      MiB). That takes forward passes, in the first `eval()` or `state_dict()` after a step. The state of the training
      and of the optimizer contains these samples. Frozen BatchNorms keep their statistics.
    - Keep the parameters in float32: 16 bits round the average away. Autocast is fine.
    """

    name: Literal["schedule_free"] = "schedule_free"
    lr: NonNegative = defaults.SCHEDULE_FREE_LR
    """Learning rate."""
    betas: tuple[Fraction, Fraction] = defaults.ADAM_BETAS
    """Weight of the average in the point at which gradients are computed, and decay rate of the squared gradients."""
    eps: Positive = defaults.ADAM_EPS
    """Small number added to the denominator of the step."""
    warmup_steps: Natural = 0
    """Steps over which the learning rate rises linearly."""
    r: NonNegative = 0.0
    """Step t has the weight t^r in the average."""

    def _create_optimizer(self, parameters: "Iterable[Any]", weight_decay: Any) -> "ScheduleFreeAdamW":
        options = {name: getattr(self, name) for name in ("lr", "betas", "eps", "warmup_steps", "r")}
        return self.optimizer_class()(parameters, weight_decay=weight_decay, **options)

    def act(self, model: "nn.Module", setting: Setting) -> "ScheduleFreeAverage":
        """Return the hook that provides the average."""
        from structlearn.schedule_free import ScheduleFreeAverage

        return ScheduleFreeAverage(model)
