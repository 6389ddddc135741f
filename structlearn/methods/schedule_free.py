"""The `auto` and `schedule_free` methods: Schedule-Free AdamW, with a learning rate that it chooses or is given."""

from typing import TYPE_CHECKING, Any, Final, Literal

from structlearn import method_defaults as defaults
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Fraction, Natural, NonNegative, Positive, section

if TYPE_CHECKING:
    from collections.abc import Iterable

    from torch import nn

    from structlearn.schedule_free import AutoRate, ScheduleFreeAdamW, ScheduleFreeAverage

AUTO_SETTING: Final[dict[str, Any]] = {"lr": 1.0, "betas": (0.9, 0.99), "warmup_steps": 40, "r": 2.0}
"""The options of `auto`'s optimizer. Its `lr` is a factor on the chosen rate; `r` lets the average forget the start."""


@section
class ScheduleFreeMethod(Method):
    """Options common to `auto` and `schedule_free`. Both evaluate and export an average of the weights."""

    weight_decay: NonNegative = 0.0
    """Decoupled weight decay, as in AdamW."""
    decay: Literal["all", "weights"] = "all"
    """Parameters that weight decay acts on. all: every one; weights: neither biases nor the scales and shifts of
    normalizations."""

    key = "optimizer"
    last = True  # it sees the gradients after penalties and masks

    def optimizer(self, parameters: "Iterable[Any]") -> "ScheduleFreeAdamW":
        """Return the optimizer for parameters or parameter groups."""
        from structlearn.schedule_free import ScheduleFreeAdamW

        return ScheduleFreeAdamW(parameters, weight_decay=self.weight_decay, **self._optimizer_options())

    def _optimizer_options(self) -> dict[str, Any]:
        raise NotImplementedError


@section
class auto(ScheduleFreeMethod):
    """Needs no learning rate, schedule or warm-up, and recovers from divergence. It is built on Schedule-Free."""

    name: Literal["auto"] = "auto"

    def _optimizer_options(self) -> dict[str, Any]:
        return AUTO_SETTING

    def act(self, model: "nn.Module", setting: Setting) -> "AutoRate":
        """Return the hook that chooses the rate, recovers from divergence, and provides the average."""
        from structlearn.schedule_free import AutoRate

        return AutoRate(model, pretrained=setting.trained)


@section
class schedule_free(ScheduleFreeMethod):
    """Schedule-Free AdamW (Defazio et al. 2024), with the defaults of its authors: a learning rate, but no schedule."""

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

    def _optimizer_options(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("lr", "betas", "eps", "warmup_steps", "r")}

    def act(self, model: "nn.Module", setting: Setting) -> "ScheduleFreeAverage":
        """Return the hook that provides the average."""
        from structlearn.schedule_free import ScheduleFreeAverage

        return ScheduleFreeAverage(model)
