"""Variational inference: a Gaussian posterior over weights, by the reparametrization trick.

See Wolinski 2020, sections 1.3 and 4.3. The priors of :mod:`structlearn.priors` are normalized for it, and scaled to
the variance 1.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Final

import numpy as np
import torch
from numpy.polynomial.polynomial import polyval
from torch import Tensor, nn
from torch.nn.functional import logsigmoid

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_count, check_positive
from structlearn.arguments.prior_data import prior_data
from structlearn.priors import Answer, Prior
from structlearn.priors.quadrature import panel_nodes
from structlearn.regularizers.regularizer import Regularizer, has_hook_of, remove_hooks
from structlearn.regularizers.shadow import chosen
from structlearn.regularizers.weight_replay import WeightReplay
from structlearn.scala import Scaled
from structlearn.sparse.prunable_layers import apply_layer_mask
from structlearn.torch_utils.model_outputs import find_logits, output_field, with_logits
from structlearn.torch_utils.model_traits import user_layer_name
from structlearn.torch_utils.recomputation import is_recomputing, will_be_differentiated
from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.transposed_linear import TransposedLinear

PARAMETER_NAME: Final = "log_deviation"
"""Name of the parameter that a layer gets beside its weight, which is the mean."""

VARIATIONAL_LAYERS: Final = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, TransposedLinear)
"""Layers whose weights can be drawn; scaled layers are among them."""

_TAIL_DEPTH: Final = 50.0
"""A table's tails are integrated until the log density has fallen by this."""


class Variational(Regularizer):
    """A Gaussian posterior over weights: w = mu + sigma xi, with mu and sigma learned and xi drawn for each batch.

    The layer's `weight` is mu, and its new parameter `log_deviation` is ln sigma: create the optimizer after this. The
    term added to the loss is `strength` times KL(posterior || prior), summed over all weights. With the mean loss of a
    mini-batch and a strength of 1 / n_data, the sum of both is equation 4.2 of Wolinski 2020 divided by n_data. In
    evaluation the model returns the mean over draws; for classification, the log of the mean probabilities. The draws
    are the same for each batch, and do not affect torch's own random numbers. Biases and normalizations are unchanged.

    Args:
        model: The model.
        strength: The factor in the loss of a mini-batch.
        prior: "gaussian" or "laplace", with mean 0 (Wolinski 2020, example 1.3.4; the divergence has a closed form); or
            a function that returns ln prior of each weight, up to a constant, for weights in units of
            `prior_deviation`. The drawn weights then give an estimate of its mean. Or a result of
            :mod:`structlearn.priors`, or its `to_dict()`, which is scaled to `prior_deviation`: the divergence from
            exp(-polynomial) has a closed form, and any other is estimated from the drawn weights.
        prior_deviation: The prior's standard deviation. None: 1 / sqrt(P), with P the number of a unit's incoming
            weights (Glorot's condition; Wolinski 2020, section 4.5.1), or 1 for scaled layers, whose weights are drawn
            with deviation 1.
        deviation: The initial sigma, in units of the prior's deviation.
        samples: Number of draws that a prediction is averaged over.
        task: "regression", or "multilabel" for a logit of each label; in any other task the output's last axis (for
            maps, axis 1) has classes.
        layers: Names of linear layers and convolutions; by default all of them. Alrao's heads and recurrent layers
            keep plain weights.

    Raises:
        ValueError: a number is out of range, the model has no such layer or a shared weight, or it is variational
            already. In evaluation: the model's output is not a tensor, and has no `logits`.
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        strength: float,
        prior: str
        | Callable[[Tensor], Tensor]
        | Answer
        | Prior
        | Mapping[str, Sequence[float]] = defaults.VARIATIONAL_PRIOR,
        prior_deviation: float | None = None,
        deviation: float = defaults.VARIATIONAL_DEVIATION,
        samples: int = defaults.VARIATIONAL_SAMPLES,
        task: str = "classification",
        layers: Iterable[str] | None = None,
    ) -> None:
        super().__init__(model)
        self.strength = check_positive("strength", strength, zero=True)
        if isinstance(prior, str):
            check_choice("prior", prior, ("gaussian", "laplace"))
        check_positive("deviation", deviation)
        if prior_deviation is not None:
            check_positive("prior_deviation", prior_deviation)
        check_count("samples", samples)
        check_choice("task", task, ("classification", "sequence", "regression", "multilabel", "segmentation"))
        self.prior = prior if isinstance(prior, str) or callable(prior) else standardize_prior(prior)
        names = chosen(model, layers, VARIATIONAL_LAYERS, "variational inference", every=VARIATIONAL_LAYERS)
        _check_untied(model, names)
        if has_hook_of(model, _WeightSampler):
            raise ValueError("this model is variational already; attach it once, with all layers")
        self._draws = _WeightSampler(samples, task)
        for name in names:
            layer = model.get_submodule(name)
            weight = layer.weight
            assert isinstance(weight, Tensor)
            fan_in = len(weight) if isinstance(layer, TransposedLinear) else weight[0].numel()
            glorot = layer.init_std if isinstance(layer, Scaled) else fan_in**-0.5
            scale = glorot if prior_deviation is None else prior_deviation
            start = torch.full_like(weight, math.log(deviation * scale), requires_grad=False)
            layer.register_parameter(PARAMETER_NAME, nn.Parameter(start))
            layer.beside = {**getattr(layer, "beside", {}), "weight": (PARAMETER_NAME,)}  # type: ignore[assignment]
            self._draws.layers.append((layer, scale))
        self._replay = WeightReplay(model, (layer for layer, _ in self._draws.layers))
        model.register_forward_pre_hook(self._draws.sample_before_forward)
        model.register_forward_hook(self._draws.average_after_forward, with_kwargs=True, always_call=True)

    def loss(self, targets: Tensor | None = None) -> Tensor | None:
        """Return the divergence times the strength, or None if there was no forward pass in training.

        The targets are not used.
        """
        drawn, self._draws.drawn = self._draws.drawn, None
        return None if drawn is None else self.strength * self._kl_divergence(drawn)

    def divergence(self) -> Tensor:
        """Return KL(posterior || prior) in nats, a scalar that gradients flow from.

        If the prior is a function, a draw gives an estimate, without that function's constant. So it does
        for a found prior that is a table, with the constant.
        """
        drawn = self._draws.sample_weights()
        self._draws.restore_weights()
        return self._kl_divergence(drawn)

    def remove(self) -> None:
        """Remove the posterior; the means stay as plain weights."""
        for layer, _ in self._draws.layers:
            if hasattr(layer, PARAMETER_NAME):
                delattr(layer, PARAMETER_NAME)
                del layer.beside
        remove_hooks(self.model, _WeightSampler)
        self._replay.remove(self.model)

    def _kl_divergence(self, drawn: list[Tensor]) -> Tensor:
        parts = []
        for (layer, scale), weight in zip(self._draws.layers, drawn, strict=True):
            log_sigma = upcast(layer.log_deviation) - math.log(scale)
            if isinstance(self.prior, PolynomialPrior):
                cross_entropy = self.prior.cross_entropy(upcast(layer.weight) / scale, log_sigma)
                parts.append(cross_entropy - (log_sigma + _HALF_LOG_2PIE).sum())
            elif callable(self.prior):
                parts.append(-self.prior(upcast(weight) / scale).sum() - (log_sigma + _HALF_LOG_2PIE).sum())
            else:
                divergence = _gaussian_kl if self.prior == "gaussian" else _laplace_kl
                parts.append(divergence(upcast(layer.weight) / scale, log_sigma))
        return torch.stack(parts).sum()


def _check_untied(model: nn.Module, names: list[str]) -> None:
    """Raise ValueError if two layers share a weight, which would be drawn and counted twice."""
    held: dict[int, str] = {}
    for name in names:
        other = held.setdefault(id(model.get_submodule(name).weight), name)
        if other != name:
            raise ValueError(
                f"{user_layer_name(model, name)} shares its weight with {user_layer_name(model, other)}, which has one "
                f"posterior; name other layers, or untie them"
            )


_HALF_LOG_2PIE: Final = 0.5 * math.log(2 * math.pi * math.e)


def _gaussian_kl(mu: Tensor, log_sigma: Tensor) -> Tensor:
    """Return KL(N(mu, sigma^2) || N(0, 1)), summed (Wolinski 2020, corollary 7)."""
    squares = (2 * log_sigma).exp().sum() + mu.square().sum()
    return 0.5 * (squares - mu.numel()) - log_sigma.sum()


def _laplace_kl(mu: Tensor, log_sigma: Tensor) -> Tensor:
    """Return the KL divergence to the Laplace distribution of variance 1 (scale 1 / sqrt 2), summed.

    E|w| is the mean of a folded normal distribution.
    """
    sigma = log_sigma.exp()
    ratio = mu / sigma
    size = sigma * math.sqrt(2 / math.pi) * (-0.5 * ratio.square()).exp() + mu * torch.erf(ratio / math.sqrt(2))
    constant = mu.numel() * (0.5 * math.log(2) - _HALF_LOG_2PIE)
    return math.sqrt(2) * size.sum() - log_sigma.sum() + constant


class _WeightSampler:
    """Hooks that draw weights when the model is called, and average its output over draws in evaluation.

    The object is copied and pickled with the model, as methods of hooks are, and then refers to the copy's layers.
    """

    structural: ClassVar = False
    acts_in_evaluation: ClassVar = True
    _task = "classification"  # for models that were saved whole without it

    def __init__(self, samples: int, task: str) -> None:
        self.layers: list[tuple[Any, float]] = []
        """Pairs of a layer and the deviation of its prior."""
        self.drawn: list[Tensor] | None = None
        """The weights of the last forward pass in training."""
        self._samples, self._task, self._regression = samples, task, task == "regression"
        self._generator: torch.Generator | None = None

    def sample_before_forward(self, model: nn.Module, _: Any) -> None:
        """Draw weights when the model is called."""
        device = self.layers[0][0].weight.device
        self._generator = None if model.training else torch.Generator(device).manual_seed(0)
        learns = will_be_differentiated()
        with torch.set_grad_enabled(learns):
            drawn = self.sample_weights()
        if model.training and learns and not is_recomputing():
            self.drawn = drawn

    def average_after_forward(
        self, model: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any], output: Any
    ) -> Any:
        """Return the mean output over draws in evaluation.

        `output` is that of the first draw, or None if the forward pass failed. Of an output with `logits`, these are
        averaged, and its `loss` is the mean of the draws' losses.
        """
        self.restore_weights()
        if self._generator is None or output is None:
            return output
        if find_logits(output) is None:
            raise ValueError(
                f"a variational model returns a mean over draws, and this one returns a "
                f"{type(output).__name__}; make it return one tensor"
            )
        outputs = [output]
        try:
            for _ in range(self._samples - 1):
                self.sample_weights()
                outputs.append(model.forward(*inputs, **named))
                self.restore_weights()
        finally:
            self.restore_weights()
            self._generator = None
        logits = [found for each in outputs if (found := find_logits(each)) is not None]
        losses = [found for each in outputs if (found := output_field(each, "loss")) is not None]
        loss = torch.stack(losses).mean(0) if losses else None
        return with_logits(output, self._average_outputs(torch.stack(logits)), loss)

    cast, answer = sample_before_forward, average_after_forward  # as models that were saved whole name their hooks

    def _average_outputs(self, outputs: Tensor) -> Tensor:
        if self._regression:
            return outputs.mean(0)
        if self._task == "multilabel":  # the logit of the mean probability
            return logsigmoid(outputs).logsumexp(0) - logsigmoid(-outputs).logsumexp(0)
        maps = outputs.dim() > 4 or self._task == "segmentation"
        axis = 2 if maps else -1  # a sequence's classes are on the last axis
        return outputs.log_softmax(axis).logsumexp(0) - math.log(len(outputs))

    def sample_weights(self) -> list[Tensor]:
        """Draw new weights and set them on the layers: Python finds an instance's attribute before its parameter."""
        drawn = []
        for layer, _ in self.layers:
            mean = layer._parameters["weight"]  # noqa: SLF001  the parameter, not a drawn weight
            noise = torch.empty_like(mean, requires_grad=False).normal_(generator=self._generator)
            weight = torch.addcmul(layer.__dict__.get("weight", mean), layer.log_deviation.exp(), noise)
            layer.__dict__["weight"] = apply_layer_mask(layer, weight)
            drawn.append(weight)
        return drawn

    def restore_weights(self) -> None:
        """Restore each layer's own weight, the mean."""
        for layer, _ in self.layers:
            layer.__dict__.pop("weight", None)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "drawn": None, "_generator": None}


class PolynomialPrior:
    """The density exp(-polynomial), whose cross-entropy with a Gaussian has a closed form."""

    def __init__(self, coefficients: Sequence[float]) -> None:
        powers = np.array([0.0, *coefficients[1:]])
        prior = Prior(lambda theta: -polyval(theta, powers))
        deviation = math.sqrt(prior.variance)
        powers = powers * deviation ** np.arange(len(powers))
        powers[0] = prior.log_kappa - math.log(deviation)
        self._coefficients: list[float] = powers.tolist()

    def cross_entropy(self, mu: Tensor, log_sigma: Tensor) -> Tensor:
        """Return -E ln prior(w) for w ~ N(mu, sigma^2), summed.

        The moments follow from m_k = mu m_(k-1) + (k - 1) sigma^2 m_(k-2).
        """
        variance = (2 * log_sigma).exp()
        before, moment = torch.ones_like(mu), mu
        total = self._coefficients[0] + self._coefficients[1] * mu
        for order, coefficient in enumerate(self._coefficients[2:], start=2):
            before, moment = moment, mu * moment + (order - 1) * variance * before
            total = total + coefficient * moment
        return total.sum()


class TabulatedPrior:
    """A density whose logarithm is linear between given points, and beyond them."""

    def __init__(self, points: Sequence[float], log_density: Sequence[float]) -> None:
        x, y = np.array(points), np.array(log_density) - max(log_density)
        slopes = np.diff(y) / np.diff(x)
        ends = np.concatenate([[x[0] - _TAIL_DEPTH / slopes[0]], x, [x[-1] - _TAIL_DEPTH / slopes[-1]]])
        heights = np.concatenate([[y[0] - _TAIL_DEPTH], y, [y[-1] - _TAIL_DEPTH]])
        # Panels also end at distances from the points that halve, for a density that falls steeply between two.
        shares = 2.0 ** -np.arange(1, 12)[:, None] * np.diff(ends)
        nodes, weights = panel_nodes(np.unique([*ends, *(ends[:-1] + shares).flat, *(ends[1:] - shares).flat]))
        mass = weights * np.exp(np.interp(nodes, ends, heights))
        mean = np.average(nodes, weights=mass)
        deviation = math.sqrt(np.average((nodes - mean) ** 2, weights=mass))
        y = y - math.log(mass.sum() / deviation)
        self._table = torch.from_numpy(np.stack([x[:-1] / deviation, y[:-1], slopes * deviation]))
        self._copies: dict[tuple[torch.device, torch.dtype], Tensor] = {}

    def __call__(self, weights: Tensor) -> Tensor:
        """Return ln prior of each weight."""
        key = weights.device, weights.dtype
        if key not in self._copies:
            self._copies[key] = self._table.to(*key)
        starts, heights, slopes = self._copies[key]
        piece = torch.bucketize(weights.detach().contiguous(), starts[1:])
        return torch.addcmul(heights[piece], slopes[piece], weights - starts[piece])


def standardize_prior(prior: Any) -> PolynomialPrior | TabulatedPrior:
    """Return a found prior, or its plain data, as the density of w / (its standard deviation)."""
    data = prior_data(prior)
    if "polynomial" in data:
        return PolynomialPrior(data["polynomial"])
    return TabulatedPrior(data["points"], data["log_density"])
