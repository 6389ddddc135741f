"""A penalty on the layers of any model, in any training loop."""

from collections.abc import Mapping
from typing import Any, Final, Literal

from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_layer_factors, check_positive
from structlearn.interfaces.step_hook import StepHook
from structlearn.penalties.layer_factors import FACTOR_RULES, Rule, group_norm_factors, l1_factor, l2_factor
from structlearn.penalties.penalized_layers import (
    PenalizedLayer,
    Side,
    batch_norm_scales,
    group_by_layer,
    linear_maps,
    per_group,
)
from structlearn.penalties.penalty import (
    L1,
    L2,
    GroupLasso,
    Penalty,
    SparseGroupLasso,
    apply_proximal_step,
    check_proximal,
)

Name = Literal["l2", "l1", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso"]
PENALTY_NAMES: Final = ("l2", "l1", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso")
Factors = Rule | Mapping[str, float]


class NetworkPenalty(StepHook):
    """`strength` times the sum over layers of a factor times the layer's penalty (Wolinski 2020, section 4.6).

    :func:`penalise` makes one. If the model is cut, the factors follow: a layer that has lost inputs has fewer
    weights per unit, and the prior is on a unit as it is now. (Wolinski 2020 cuts units, too, but does not mention
    this.) The factors are computed from the current sizes and never saved, so a resumed run has the same ones.

    Attributes:
        name: Name of the penalty.
        strength: lambda; the penalty is added to the mean loss of a batch.
        proximal: Whether the penalty is applied by proximal steps.
    """

    is_automatic = False
    """Whether the training sets :attr:`strength`, for `strength: auto`."""

    can_move = True

    def __init__(
        self, model: nn.Module, name: Name, *, factors: Factors, strength: float, mix: float, proximal: bool
    ) -> None:
        self.name, self.strength, self.proximal = name, strength, proximal
        self._model, self._factors, self._mix = model, factors, mix
        self._penalty, self._built_for = self._build_penalty()

    @property
    def layers(self) -> list[str]:
        """The names of the layers that are penalized."""
        return list(dict.fromkeys(layer.name for layer in self._penalized_layers()))

    def value(self, strength: float | None = None) -> Tensor:
        """Return the term to add to a batch's mean loss: a differentiable scalar, with this strength or its own."""
        return (self.strength if strength is None else strength) * self._current_penalty().value()

    def before_step(self) -> None:
        """Add the gradient of :meth:`value` to .grad, after backward and before the optimizer's step.

        Does not synchronize with the device. Weights without a gradient are left alone. With `proximal` nothing
        happens.
        """
        if not self.proximal:
            self._current_penalty().add_gradient(self.strength)

    def after_step(self, optimizer: Optimizer) -> None:
        """Take the proximal step, with the optimizer's step size, if `proximal` is set. No device sync.

        Raises:
            ValueError: the optimizer is not SGD with one learning rate and one momentum.
        """
        if self.proximal:
            apply_proximal_step(optimizer, self._current_penalty(), self.strength * self.share)

    def _current_penalty(self) -> Penalty:
        """Return the penalty, rebuilt if the model was pruned, frozen or moved to another device."""
        if self._built_for != _parameter_signature(self._model):
            self._penalty, self._built_for = self._build_penalty()
        return self._penalty

    def _build_penalty(self) -> tuple[Penalty, list[Any]]:
        return self._penalty_for(self._penalized_layers()), _parameter_signature(self._model)

    def _penalized_layers(self) -> list[PenalizedLayer]:
        layers = batch_norm_scales(self._model) if self.name == "bn_lasso" else linear_maps(self._model)
        if isinstance(self._factors, str):
            return layers
        return [layer for layer in layers if layer.name in self._factors]

    def _penalty_for(self, layers: list[PenalizedLayer]) -> Penalty:
        tensors = [layer.tensor for layer in layers]
        if self.name == "l2":
            return L2(tensors, [self._layer_factor(layer, l2_factor) for layer in layers])
        if self.name in {"group_lasso", "reversed_group_lasso"}:
            return self._group_lasso(layers, "out" if self.name == "group_lasso" else "in")
        l1 = L1(tensors, [self._layer_factor(layer, l1_factor) for layer in layers])
        return SparseGroupLasso(l1, self._group_lasso(layers, "out"), self._mix) if "group" in self.name else l1

    def _layer_factor(self, layer: PenalizedLayer, formula: Any) -> float:
        return float(
            formula(self._factors, layer.inputs) if isinstance(self._factors, str) else self._explicit_factor(layer)
        )

    def _group_lasso(self, layers: list[PenalizedLayer], side: Side) -> GroupLasso:
        groups = group_by_layer(layers, side)
        if isinstance(self._factors, str):
            inputs = per_group(layers, side, [layer.inputs for layer in layers])
            factors = group_norm_factors(self._factors, inputs, groups.sizes)
        else:
            factors = per_group(layers, side, [self._explicit_factor(layer) for layer in layers])
        return GroupLasso([layer.tensor for layer in layers], groups, factors)

    def _explicit_factor(self, layer: PenalizedLayer) -> float:
        assert not isinstance(self._factors, str)
        return float(self._factors[layer.name])


def penalise(
    model: nn.Module,
    name: Name,
    *,
    strength: float,
    factors: Factors = defaults.PENALTY_FACTORS,
    mix: float | None = None,
    proximal: bool = False,
) -> NetworkPenalty:
    """Return a penalty on the weights of a model.

    In a training loop::

        penalty = penalise(model, "group_lasso", strength=1 / len(training_set))
        for x, y in batches:
            loss(model(x), y).backward()      # the mean over the batch
            penalty.before_step()
            optimizer.step()

    or, for the same, `(loss(model(x), y) + penalty.value()).backward()`, which takes longer.

    | name | the penalty of a layer |
    |---|---|
    | "l2" | sum w^2 |
    | "l1" | sum of abs(w) |
    | "group_lasso" | sum over units of the 2-norm of the incoming weights |
    | "reversed_group_lasso" | sum over inputs of the 2-norm of the weights that go out of it |
    | "sparse_group_lasso" | `mix` times l1 plus 1 - `mix` times group_lasso, each with its own factor |
    | "bn_lasso" | sum of abs(gamma) over the scales of a BatchNorm, and nothing on linear maps |

    The layers are those of :func:`structlearn.penalties.penalized_layers.linear_maps`. Biases and normalizations are
    not penalized, except by "bn_lasso".

    Args:
        model: Any model.
        name: See above.
        strength: lambda; the penalty is added to the mean loss of a batch. A penalty that stands for a prior belongs to
            the loss of all samples together, so in theory lambda is 1 / their number (Wolinski 2020, remark 6); the
            best values found there are 10 to 100 times smaller (table 4.2).
        factors: Factors of the layers: "bayesian" or "usual", by their sizes
            (:mod:`structlearn.penalties.layer_factors`), or a number for each layer by its name; layers that are not
            named are not penalized. With numbers, both parts of the sparse group Lasso have that of the layer.
        mix: Weight of the L1 penalty in the sparse group Lasso, alpha in Wolinski 2020; for this penalty only, 0.5 by
            default.
        proximal: Apply the penalty by proximal steps, after the optimizer's and as long as these, and not as a part of
            the gradient: only these make exact zeros. Then call `penalty.after_step(optimizer)` after each step. For
            torch.optim.SGD, and not for "l2".

    Raises:
        ValueError: an unknown name, rule or layer, a number out of its range, or there is nothing to penalize.
    """
    check_choice("penalty", name, PENALTY_NAMES)
    check_positive("strength", strength, zero=True)
    check_proximal(name, proximal=proximal)
    if mix is not None and name != "sparse_group_lasso":
        raise ValueError(f"mix is an option of the penalty sparse_group_lasso, not of {name}; leave it out")
    if mix is not None and not 0 <= mix <= 1:
        raise ValueError(f"mix is the share of the L1 penalty, from 0 to 1, got {mix!r}; use 0.5, as in Wolinski 2020")
    if isinstance(factors, str):
        check_choice("rule for factors", factors, FACTOR_RULES)
    _check_layers(model, name, factors)
    share = defaults.SPARSE_GROUP_LASSO_MIX if mix is None else float(mix)
    return NetworkPenalty(model, name, factors=factors, strength=float(strength), mix=share, proximal=proximal)


def _check_layers(model: nn.Module, name: Name, factors: Factors) -> None:
    """Raise ValueError if there is nothing to penalize, or if `factors` names a layer that does not exist."""
    found = list(dict.fromkeys(each.name for each in (batch_norm_scales if name == "bn_lasso" else linear_maps)(model)))
    if not found and name == "bn_lasso":
        raise ValueError(
            "bn_lasso is on the scales of BatchNorm layers (affine=True, and trained), and this network has none; use "
            "another penalty, or put BatchNorm layers into the network"
        )
    if not found:
        raise ValueError(
            "this network has no linear layer, convolution, recurrent layer or embedding whose weights are trained, so "
            "there is nothing to penalize"
        )
    if isinstance(factors, str):
        return

    def describe_unknown(layer: str) -> str:
        return f"factors names the layer {layer}, which {name} does not have here; it has: {', '.join(found)}"

    check_layer_factors(factors, found, if_empty="nothing would be penalized", describe_unknown=describe_unknown)


def _parameter_signature(model: nn.Module) -> list[Any]:
    """Return all that a penalty depends on: layers may be frozen, replaced, cut, or moved."""
    return [(id(each), each.requires_grad, each.shape, each.device, each.dtype) for each in model.parameters()]
