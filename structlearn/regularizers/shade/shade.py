"""SHADE: the entropy of units given the class, bounded by their variance given a latent detector.

See Blot 2018, chapter 4.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch
from torch import Tensor, nn

from structlearn.arguments.checks import check_layer_factors, check_positive
from structlearn.migrations.method_states import upgrade_shade_averages
from structlearn.regularizers.output_layer import OutputLayer, find_output_layer
from structlearn.regularizers.regularizer import Regularizer, remove_hooks
from structlearn.regularizers.shade.average_updates import AverageUpdate, UpdateQueue, apply_update
from structlearn.regularizers.shade.rectifiers import RectifierCalls, RectifierFunctionMode, find_rectifier_calls
from structlearn.regularizers.shade.variance import is_traced, latent_variance
from structlearn.torch_utils.buffer_pool import BufferPool
from structlearn.torch_utils.example_inputs import Example
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.recomputation import (
    Context,
    is_recomputing,
    retap_input,
    saving_outside_checkpoint,
    tap_input,
)
from structlearn.torch_utils.reductions import upcast

NAME: Final = "shade"
"""Name of a rectifier's running averages: `features.1` has `features.1.shade.0.mean1`."""


class Averages(nn.Module):
    """The running averages of the units before one rectifier (Blot 2018, algorithm 5), and their part of the loss.

    Args:
        units: The number C of units.
        axis: The axis of the units: 1 or -1.
    """

    present: Tensor
    """[C]: p^1, the probability of B = 1; that of B = 0 is 1 minus it."""
    mean0: Tensor
    """[C]: mu^0, E[Y | B = 0]."""
    mean1: Tensor
    """[C]: mu^1, E[Y | B = 1]."""
    queue: UpdateQueue | None = None
    """Takes the updates of all layers; None: each is applied at once."""

    def __init__(self, units: int, axis: int) -> None:
        super().__init__()
        self.axis = axis
        self._room = BufferPool()
        self.register_buffer("present", torch.full((units,), 0.5))
        self.register_buffer("mean0", torch.full((units,), -1.0))
        self.register_buffer("mean1", torch.full((units,), 1.0))

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *arguments: Any, **keywords: Any) -> None:
        if self.axis == -1:
            initial = {prefix + name: own for name, own in self.named_buffers()}
            state_dict.update(upgrade_shade_averages(state_dict, initial))
        super()._load_from_state_dict(state_dict, prefix, *arguments, **keywords)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> Averages:
        """Apply `fn` as every module does, but keep buffers in float32 at least: sums over a batch need it."""
        super()._apply(fn, recurse)  # type: ignore[no-untyped-call]
        for name, value in list(self.named_buffers()):
            setattr(self, name, upcast(value))
        return self

    def forward(self, y: Tensor, strength: float, *, overwritten: bool) -> tuple[Tensor, Tensor]:
        """Return the values to continue with, and this rectifier's part of the loss.

        The loss uses the averages from before this batch, which are then updated.
        """
        seen = latent_variance(
            y, self.axis, self.mean0, self.mean1, scale=strength, overwritten=overwritten, room=self._room
        )
        update = AverageUpdate((self.present, self.mean0, self.mean1), seen.moments, y.numel() / len(self.present))
        if is_traced(y) or self.queue is None:  # Structure must see which units each average belongs to
            apply_update(update)
        else:
            self.queue.add(update)
        return seen.y, seen.loss


class Sites(nn.ModuleList):
    """The averages of one rectifier, one for each of its calls in a forward pass, and their terms of the loss."""

    factors: list[float] | None = None
    """The factor on the strength for each call; None: 1. A call with the factor 0 is skipped."""

    def __init__(self, places: list[tuple[int, int]], strength: float) -> None:
        super().__init__(Averages(units, axis) for units, axis in places)
        self.strength = strength
        self._call = 0
        self._terms: dict[int, Tensor] = {}

    def forward(self, outputs: Any) -> Any:
        """Return the input: a Sequential calls all its modules, and the sites of its functions become the last."""
        return outputs

    def see(self, y: Tensor, *, overwritten: bool, watching: Context | None = None) -> Tensor:
        """Compute the term for the rectifier's input y, and return the input to use instead.

        Under activation checkpointing y stays in memory, because a recomputed call does not know its place in the pass.

        Args:
            y: The input.
            overwritten: Whether the rectifier may change it in place.
            watching: Returns the context in which this is called for a rectifying function.
        """
        if is_recomputing():
            retap_input(self, y)
            return y
        if self._call == len(self):
            raise ValueError(
                f"a rectifier is called more often than the {len(self)} time(s) of SHADE's example in one forward "
                f"pass of the model: give an example of the same length, or a rectifier of its own to each call"
            )
        factor = 1.0 if self.factors is None else self.factors[self._call]
        tapped = tap_input(self, y, watching)
        if factor and tapped is not y:
            with torch.enable_grad():
                _, self._terms[self._call] = self[self._call](tapped, self.strength * factor, overwritten=False)
        elif factor:
            with saving_outside_checkpoint():
                y, term = self[self._call](y, self.strength * factor, overwritten=overwritten)
            if torch.is_grad_enabled():
                self._terms[self._call] = term
        self._call += 1
        return y

    def begin(self) -> None:
        """Start a new forward pass, however the last one ended."""
        self._call = 0

    def take(self) -> list[Tensor]:
        """Return the terms of the last forward pass with gradients, and forget them."""
        terms = list(self._terms.values())
        self._terms = {}
        self._call = 0
        return terms

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_terms": {}}  # their graphs are not copied with the model


class Shade(Regularizer):
    """SHADE (Blot 2018, chapter 4): reduces the information in each unit to whether its pattern is present.

    For each unit Y before a rectifier, a latent detector B has p(B=1 | y) = 1 - exp(-relu(y)). The term added to the
    loss is `strength` times

        sum over layers and units of the mean over samples of sum_b p(b | y) (y - mu^b)^2        (equation 4.11)

    with running averages mu^b of E[Y | b] that no gradient flows to (algorithm 5). Positions of maps and sequences are
    samples, too. The averages are those from before the batch.

    Blot chooses strengths from {1, 5} 10^-i by validation.

    Args:
        model: A model with rectifiers, as modules or functions: ReLU and related activations, and MaxMin.
        example: A batch for the model, or a tuple or dict of its arguments. Only shapes matter. The length
            of sequences matters, too, where a rectifier is called once per step.
        strength: The factor in the loss of a mini-batch.
        logits: Also cover the outputs of the last layer, which a softmax follows.
        factors: A factor on the strength for each layer, by its name (beta_l of equation 4.4); layers that are not
            named are left out. None: 1 for all. A rectifier belongs to the linear, convolutional, recurrent, attention
            or embedding layer that returned its input, or else to the last such layer that ran before it.

    Raises:
        ValueError: the strength is below 0, the model cannot be run with the example, it has no rectifier, or it has
            SHADE already; or with `logits`, there is not one output layer; or `factors` names a layer that SHADE does
            not cover. In a forward pass: a rectifier is called more often than with the example.
        RuntimeError: in a backward pass: a rectifier's input was changed in place after the rectifier (which itself may
            do so), or second derivatives of SHADE's own term are asked for.
    """

    multiplier: float | None = None
    """A further factor on the term. Unlike :attr:`strength`, it can change without recompiling a compiled model."""
    last_term: Tensor | float = math.nan
    """With a multiplier: the last term without it, detached."""
    first_fan_in: int | None = None
    """The number of inputs of a unit in the first linear or convolutional layer that a rectifier belongs to."""

    def __init__(
        self,
        model: nn.Module,
        example: Example,
        *,
        strength: float,
        logits: bool = False,
        factors: Mapping[str, float] | None = None,
    ) -> None:
        super().__init__(model)
        self._strength = check_positive("strength", strength, zero=True)
        found = find_rectifier_calls(model, example)
        if not found.modules and not found.functions:
            raise ValueError(
                "SHADE is for units before a ReLU (or a relative of it), and this model calls none; give the model "
                "such an activation, or leave SHADE out"
            )
        if self.sites:
            raise ValueError("this model has SHADE already; attach it once")
        output = find_output_layer(model) if logits else None
        if output is not None and output.alrao is not None:
            raise ValueError("SHADE covers the logits of one output layer, and Alrao has several; leave logits out")
        head = next((name for name, each in model.named_modules() if output and each is output.layer), None)
        layers = found.layers | ({} if head is None else {head: [head]})
        if factors is not None:
            _check_factors(factors, layers, head, model_traits(self.model).name_prefix)
        rectified = {layer for calls in found.layers.values() for layer in calls}
        self.first_fan_in = next((fan_in for layer, fan_in in found.fan_ins.items() if layer in rectified), None)
        watch = self._register_hooks(found)
        if output is not None:
            self._attach_to_logits(output, watch)
        self._queue_updates()
        if factors is not None:
            for name, sites in self.sites.items():
                sites.factors = [0.0 if layer is None else float(factors.get(layer, 0)) for layer in layers[name]]

    def loss(self, targets: Tensor | None = None) -> Tensor | None:
        """Return the term for the last forward pass, or None if there was none in training; targets are not used."""
        terms = [term for sites in self.sites.values() for term in sites.take()]
        if not terms:
            return None
        total = torch.stack(terms).sum()
        if self.multiplier is None:
            return total
        self.last_term = total.detach()
        return self.multiplier * total

    @property
    def strength(self) -> float:
        """The factor in the loss; it may be changed."""
        return self._strength

    @strength.setter
    def strength(self, strength: float) -> None:
        self._strength = check_positive("strength", strength, zero=True)
        for sites in self.sites.values():
            sites.strength = self._strength

    @property
    def sites(self) -> dict[str, Sites]:
        """The running averages by the name of the rectifier; those of functions have the name ""."""
        return {
            name.removesuffix(NAME).removesuffix("."): module
            for name, module in self.model.named_modules()
            if isinstance(module, Sites)
        }

    def remove(self) -> None:
        """Remove hooks and averages."""
        for name in self.sites:
            layer = self.model.get_submodule(name)
            delattr(layer, NAME)
            remove_hooks(layer, _input_hook)
            remove_hooks(layer, _logits_hook)
        for module in self.model.modules():
            remove_hooks(module, _ForwardHooks)
            remove_hooks(module, UpdateQueue)

    def _queue_updates(self) -> None:
        queue = UpdateQueue()
        for module in self.model.modules():
            if isinstance(module, Averages):
                module.queue = queue
        self.model.register_forward_pre_hook(queue.begin)
        self.model.register_forward_hook(queue.end, always_call=True)

    def _attach_to_logits(self, output: OutputLayer, watch: _ForwardHooks) -> None:
        weight = output.layer.weight
        sites = Sites([(output.classes, output.axis)], self.strength).to(weight.device, weight.dtype)
        output.layer.add_module(NAME, sites)
        output.layer.register_forward_hook(_logits_hook)
        watch.sites.append(sites)

    def _register_hooks(self, found: RectifierCalls) -> _ForwardHooks:
        """Register hooks: each is a function, or a method of an object that is copied and pickled with the model."""
        like = next(
            (each for each in self.model.parameters() if each.is_floating_point()), torch.zeros((), device="cpu")
        )
        watch = _ForwardHooks()
        for name, places in [*found.modules.items(), *([("", found.functions)] if found.functions else [])]:
            layer = self.model.get_submodule(name)
            sites = Sites(places, self.strength).to(like.device, like.dtype)
            layer.add_module(NAME, sites)
            watch.sites.append(sites)
            if name:
                layer.register_forward_pre_hook(_input_hook)
        self.model.register_forward_pre_hook(watch.begin)
        if found.functions:
            self.model.register_forward_hook(watch.end, always_call=True)
            for name in found.modules:
                layer = self.model.get_submodule(name)
                layer.register_forward_pre_hook(watch.enter)
                layer.register_forward_hook(watch.leave, always_call=True)
        return watch


def _check_factors(
    factors: Mapping[str, float], layers: dict[str, list[str | None]], head: str | None, prefix: str
) -> None:
    """Raise ValueError unless `factors` names layers that SHADE covers, among them `head`, the layer of the logits."""
    known = list(dict.fromkeys(layer for calls in layers.values() for layer in calls if layer is not None))
    if all(layer.startswith(prefix) for layer in factors):  # a wrapper's prefix, which the user has not written
        known = [layer.removeprefix(prefix) for layer in known]
        factors = {layer.removeprefix(prefix): factor for layer, factor in factors.items()}

    def describe_unknown(layer: str) -> str:
        hint = " (the output layer needs logits: true)" if head is None else ""
        return f"factors names {layer}, which is no layer before a rectifier; name some of: {', '.join(known)}{hint}"

    check_layer_factors(factors, known, if_empty="SHADE would do nothing", describe_unknown=describe_unknown)
    if head is not None and head not in factors:
        raise ValueError(
            f"logits is set, but factors does not name the output layer {head!r}; name it, or leave logits out"
        )


def _logits_hook(layer: nn.Module, _: Any, logits: Tensor) -> Tensor:
    if not layer.training:
        return logits
    sites = layer.get_submodule(NAME)
    assert isinstance(sites, Sites)
    return sites.see(logits, overwritten=False)


def _input_hook(layer: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    if not layer.training:
        return inputs
    sites = layer.get_submodule(NAME)
    assert isinstance(sites, Sites)
    return sites.see(inputs[0], overwritten=getattr(layer, "inplace", False)), *inputs[1:]


class _ForwardHooks:
    """Hooks that note the start of a forward pass, and pass the inputs of rectifying functions to the averages.

    Functions that a rectifying module calls are left out.
    """

    def __init__(self) -> None:
        self.sites: list[Sites] = []
        self._mode: RectifierFunctionMode | None = None
        self._inside = 0

    def begin(self, model: nn.Module, _: Any) -> None:
        """Start a forward pass when the model is called."""
        if is_recomputing():
            return
        self._inside = 0
        for sites in self.sites:
            sites.begin()
        if model.training and isinstance(model_sites := getattr(model, NAME, None), Sites):
            self._mode = self._function_mode(model_sites)
            self._mode.__enter__()  # type: ignore[no-untyped-call]

    def _function_mode(self, sites: Sites) -> RectifierFunctionMode:
        def see(y: Tensor, overwritten: bool) -> Tensor:
            if self._inside:
                return y
            return sites.see(y, overwritten=overwritten, watching=lambda: self._function_mode(sites))

        return RectifierFunctionMode(see)

    def end(self, *_: Any) -> None:
        """Stop watching functions after the forward pass, even if it failed."""
        if self._mode is not None:
            self._mode.__exit__(None, None, None)  # type: ignore[no-untyped-call]
            self._mode = None

    def enter(self, *_: Any) -> None:
        """Note that a rectifying module is called."""
        self._inside += 1

    def leave(self, *_: Any) -> None:
        """Note that a rectifying module has returned."""
        self._inside -= 1
