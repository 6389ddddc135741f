"""Pruning a layer's units by learning rate, after training (Wolinski 2020, section 2.6.4, algorithm 2, figure 2.4)."""

from collections.abc import Callable, Mapping
from math import isfinite, isnan
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

from structlearn.arguments import method_defaults as defaults
from structlearn.arguments.checks import check_choice, check_interval
from structlearn.inspection.fx_graph import last_layer
from structlearn.inspection.unit_table import UnitTable, build_unit_table

Filling = Literal["zero", "noise", "initial"]


class Kept(NamedTuple):
    """Performance of the model when one layer keeps only the units whose rates are in [low, high]."""

    low: float
    high: float
    performance: float
    """Result of the caller's `evaluate`; it may be nan."""
    units: int
    """Number of units left."""


def narrow(
    model: nn.Module,
    rates: Mapping[str, Tensor],
    layer: str,
    evaluate: Callable[[], float],
    *,
    filling: Filling = "zero",
    initial: Mapping[str, Tensor] | None = None,
    interval: tuple[float, float] = (defaults.ALRAO_LR_MIN, defaults.ALRAO_LR_MAX),
    factor: float = 2.0,
    seed: int = 0,
) -> list[Kept]:
    """Narrow one layer's interval of rates step by step, from the end that costs less performance.

    This is algorithm 2 of Wolinski 2020. With the training before it::

        initial = copy.deepcopy(model.state_dict())
        net, optimizer = adopt(model)
        ...                                           # training
        plain = net.best().eval()
        for low, high, accuracy, left in narrow(plain, optimizer.rates, "features.0", lambda: accuracy_of(plain)): ...

    A unit is pruned with all its incoming parameters (:mod:`structlearn.inspection.unit_table`): weights, bias, the
    scale and shift of the normalization that follows. Running statistics stay those of the trained unit, as the
    publication does not mention them. `evaluate` may compute new ones: each call starts from the trained ones.
    Afterwards all parameters and buffers are as before, bit for bit, even if `evaluate` raised.

    Where algorithm 2 leaves something open, or is not right as printed:

    - If both ends are equally good, the upper one is lowered, as in the algorithm's "else". A performance of nan is
      worse than any other, so no end is moved for it; taken literally, the algorithm would accept a nan of M_max.
    - "while a_min < a_max" ends one step beyond the last interval: if high / low is no power of `factor`, the last row
      has low > high, and no unit. It is reported, as it shows the cost of losing the whole layer.
    - The first row, which the algorithm does not report, is the whole interval. Units with the rate 0, frozen or lost,
      lie outside it and are pruned there.
    - The algorithm measures again what it reports; here the same units are never measured twice. Therefore a unit's
      noise is drawn once, not at each step.

    Args:
        model: The trained model, usually from :meth:`structlearn.alrao.Alrao.best`; `evaluate` must use this object.
        rates: The rates of each layer's units, by the layer's name: an optimizer's `rates`, with the names in the model
            or in the Alrao that it was taken from.
        layer: The layer's name in the table of units. Not the output layer of a plain model that was an Alrao: its
            units share one rate.
        evaluate: Returns the performance; higher is better. It must not change the parameters.
        filling: The new values of a pruned unit's parameters. "zero": 0. "initial": their values before training.
            "noise": normal, with the mean and deviation of all initial entries of the same parameter. This is like
            another initialization; a parameter whose entries started equal (biases; scales with 1) gets that value.
        initial: Each parameter's value before training, by its name in the model; for "noise" and "initial". A copy of
            the model's `state_dict()` will do.
        interval: (a_min, a_max) at the start.
        factor: Factor by which an end moves in each step, da in the publication.
        seed: Seed of the noise.

    Raises:
        ValueError: an unknown layer or filling, no rates or initial values for it, an invalid interval.
    """
    low, high = check_interval("interval", *interval)
    if not (factor > 1 and isfinite(factor)):
        raise ValueError(f"factor must be above 1 and finite, got {factor!r}; use 2, as the source does")
    check_choice("filling", filling, ("zero", "noise", "initial"))
    table = build_unit_table(model)
    check_choice("layer", layer, table.layers)
    layer_rates = _layer_rates(model, table, rates, layer)
    trial = _PrunableLayer(model, table, layer, _fill_values(model, table, layer, filling, initial, seed))
    known: dict[tuple[int, int], float] = {}

    def measured(low: float, high: float) -> Kept:
        # In the rates' own precision: a rate that was drawn as 1e-5 is not below 1e-5.
        below, above = layer_rates < layer_rates.new_tensor(low), layer_rates > layer_rates.new_tensor(high)
        inside = ~(below | above)
        key = (int(below.sum()), int(inside.sum()))  # sorted by rate, the units inside are contiguous
        if key[1] == 0:
            key = (0, 0)
        if key not in known:
            trial.prune(~inside)
            known[key] = float(evaluate())
        return Kept(low, high, known[key], key[1])

    try:
        rows = [measured(low, high)]
        while rows[-1].low < rows[-1].high:
            last = rows[-1]
            less, more = measured(last.low * factor, last.high), measured(last.low, last.high / factor)
            rows.append(less if _is_better(less.performance, more.performance) else more)
    finally:
        trial.restore()
    return rows


def _is_better(one: float, other: float) -> bool:
    """Return whether `one` is strictly better than `other`; nan is worse than any number."""
    return not isnan(one) and (isnan(other) or one > other)


class _PrunableLayer:
    """A model in which units of one layer are pruned in place, and restored."""

    def __init__(self, model: nn.Module, table: UnitTable, layer: str, fillings: dict[str, Tensor]) -> None:
        self._model, self._fillings = model, fillings
        self._numbers, self._count = table.layers[layer], len(table)
        named = dict(model.named_parameters())
        self._parameters = {name: named[name] for name in fillings}
        self._index = {name: table.index[name].to(named[name].device) for name in fillings}
        self._trained = {name: parameter.detach().clone() for name, parameter in self._parameters.items()}
        self._buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}

    @torch.no_grad()
    def prune(self, gone: Tensor) -> None:
        """Prune the units marked in `gone`, [units of the layer], bool; give the others their trained values."""
        marks = gone.new_zeros(self._count)
        marks[self._numbers.start : self._numbers.stop] = gone
        for name, parameter in self._parameters.items():
            pruned = marks.to(parameter.device)[self._index[name]]
            parameter.copy_(torch.where(pruned, self._fillings[name], self._trained[name]))
        self._reset_buffers()

    @torch.no_grad()
    def restore(self) -> None:
        """Restore all parameters and buffers."""
        for name, parameter in self._parameters.items():
            parameter.copy_(self._trained[name])
        self._reset_buffers()

    def _reset_buffers(self) -> None:
        for name, buffer in self._model.named_buffers():
            buffer.copy_(self._buffers[name])


def _layer_rates(model: nn.Module, table: UnitTable, rates: Mapping[str, Tensor], layer: str) -> Tensor:
    """Return the rates of a layer's units, [units]."""
    of_alrao = all(f"model.{name}" in rates for name in table.layers)
    if of_alrao and layer == last_layer(model, (nn.Linear, nn.Conv2d)):
        raise ValueError(f"the units of the output layer {layer!r} share one rate, that of their head; take another")
    name = f"model.{layer}" if of_alrao else layer
    if name not in rates:
        raise ValueError(f"there are no rates for the layer {layer!r}; give those of the optimizer that trained it")
    count = len(table.layers[layer])
    if rates[name].shape != (count,):
        raise ValueError(
            f"the layer {layer!r} has {count} units, but its rates have the shape {tuple(rates[name].shape)}; give "
            f"those of the optimizer that trained this model"
        )
    return rates[name].detach()


def _fill_values(
    model: nn.Module, table: UnitTable, layer: str, filling: Filling, initial: Mapping[str, Tensor] | None, seed: int
) -> dict[str, Tensor]:
    """Return, for each parameter with entries of the layer's units, its values if all of them were pruned."""
    numbers = table.layers[layer]
    generator = torch.Generator().manual_seed(seed)
    fillings = {}
    for name, parameter in model.named_parameters():
        index = table.index[name]
        if not ((index >= numbers.start) & (index < numbers.stop)).any():
            continue
        if filling == "zero":
            fillings[name] = torch.zeros_like(parameter)
            continue
        start = (initial or {}).get(name)
        if start is None or start.shape != parameter.shape:
            got = "nothing" if start is None else f"the shape {tuple(start.shape)}"
            raise ValueError(
                f"filling {filling!r} needs the initial values of {name}, shape {tuple(parameter.shape)}, got {got}; "
                f"give initial=copy.deepcopy(model.state_dict()) of before training"
            )
        start = start.detach()
        if filling == "noise":
            noise = torch.randn(start.shape, generator=generator, dtype=torch.float64, device="cpu").to(start.device)
            start = start.double().mean() + start.double().std(correction=0) * noise
        fillings[name] = start.to(parameter)
    return fillings
