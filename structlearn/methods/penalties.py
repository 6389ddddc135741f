"""The methods that add a weight penalty to the loss: L1, L2 and the group lassos."""

from typing import TYPE_CHECKING, Any, Literal

from structlearn.arguments import method_defaults as defaults
from structlearn.methods.method import DEFAULT_SHARE, Method, Setting, overridden_share, unwrap_alrao
from structlearn.methods.options import Flag, Fraction, LayerFactors, NonNegative, Positive, section

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from torch import nn

    from structlearn.penalties import NetworkPenalty

Factors = Literal["bayesian", "usual"] | LayerFactors


@section
class LayerPenalty(Method):
    """Keys common to all penalties. :mod:`structlearn.penalties` implements them.

    In `prepare` their names end in `_penalty`, and without a `strength` they need `samples`. Under Trainer,
    `max_grad_norm` clips before penalties add their gradients, and `methods.clip()` after.
    """

    strength: NonNegative | None = None
    """Factor of the whole penalty in the loss of a mini-batch; null: `share` / N for N training samples (for a text:
    characters).
    """
    share: Positive = DEFAULT_SHARE
    """With `strength: null`, the strength relative to that of a prior, 1 / N. The share 1 is too high, and
    on some networks no penalty helps (``experiments/reproductions/wolinski/penalty_factors``).
    """
    factors: Factors = defaults.PENALTY_FACTORS
    """Factor of each layer. bayesian: by the layer's size, so that the penalty is a prior from which weights could be
    drawn; usual: the customary factors; ``{LAYER: factor, ...}``: custom factors, and layers that are not named are not
    penalized. In the formulas below, P is the number of a unit's incoming weights; it is 1 after a scaling (scala) and
    for embeddings. The factors are updated when units are pruned.
    """

    key = "penalties"
    depends_on_length = False

    @property
    def has_auto_strength(self) -> bool:
        """Whether `strength` is `auto`, which `l1` and `l2` allow."""
        return isinstance(self.strength, str)

    def unused_options(self, trained: "Callable[[], bool]") -> "Iterator[tuple[str, str]]":
        """Yield `share` if `strength` is given, too."""
        return overridden_share(self)

    def act(self, model: "nn.Module", setting: Setting) -> "NetworkPenalty":
        """Return the hook that applies the penalty in each step."""
        from structlearn.penalties import penalise

        options: dict[str, Any] = {"mix": self.mix} if isinstance(self, sparse_group_lasso_penalty) else {}
        if isinstance(self, KinkedPenalty):
            options["proximal"] = self.proximal
        strength = 0.0 if self.has_auto_strength else setting.share(self.strength, self.share)
        penalty = penalise(unwrap_alrao(model), self.name, strength=strength, factors=self.factors, **options)  # type: ignore[arg-type]
        penalty.is_automatic = self.has_auto_strength
        return penalty


@section
class KinkedPenalty(LayerPenalty):
    """Keys common to penalties that can make weights exactly 0."""

    proximal: Flag = False
    """Apply the penalty by a proximal step after each optimizer step, instead of through the gradient. Weights then
    become exactly 0, and do not hover around it. Needs ``optimizer: {name: sgd}``, with one learning rate.
    """

    @property
    def penalized_layers(self) -> set[str] | None:
        """The layers that `factors` names, if it does."""
        return set(self.factors) if isinstance(self.factors, dict) else None

    def shrinks(self, *, sgd: bool) -> bool:
        """Return whether the penalty takes proximal steps."""
        return self.proximal


@section
class l2_penalty(LayerPenalty):
    """The sum of squares. Factors: bayesian P / 2; usual 1."""

    name: Literal["l2"] = "l2"
    strength: NonNegative | Literal["auto"] | None = None  # type: ignore[assignment]
    """Factor of the whole penalty in the loss of a mini-batch; null: `share` / N for N training samples (for a text:
    characters). `auto` sets it from the validation loss; one penalty may have that."""


@section
class l1_penalty(KinkedPenalty):
    """The sum of absolute values. Factors: bayesian sqrt(2 P); usual 1."""

    name: Literal["l1"] = "l1"
    strength: NonNegative | Literal["auto"] | None = None  # type: ignore[assignment]
    """Factor of the whole penalty in the loss of a mini-batch; null: `share` / N for N training samples (for a text:
    characters). `auto` sets it from the validation loss; one penalty may have that."""


@section
class group_lasso_penalty(KinkedPenalty):
    """The sum over units of the 2-norms of their incoming weights.

    Factors: bayesian sqrt(P (P + 1)); usual sqrt(P).
    """

    name: Literal["group_lasso"] = "group_lasso"


@section
class reversed_group_lasso_penalty(KinkedPenalty):
    """The sum over a layer's inputs of the 2-norms of their outgoing weights.

    Factors: bayesian sqrt(P (n + 1)), where n is the number of those weights; usual sqrt(n).
    """

    name: Literal["reversed_group_lasso"] = "reversed_group_lasso"


@section
class sparse_group_lasso_penalty(KinkedPenalty):
    """A mixture of l1 and group_lasso, each with its own factors."""

    name: Literal["sparse_group_lasso"] = "sparse_group_lasso"
    mix: Fraction = defaults.SPARSE_GROUP_LASSO_MIX
    """Weight of l1 in the mixture."""


@section
class bn_lasso_penalty(KinkedPenalty):
    """The sum of absolute values of the scales of BatchNorms. Factors: bayesian sqrt(2); usual 1."""

    name: Literal["bn_lasso"] = "bn_lasso"

    penalizes_scales = True
