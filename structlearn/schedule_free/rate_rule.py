"""All formulas for the learning rates of `auto` and their warm-up. `methods.auto` states them for users.

A step moves each weight by about the rate, whatever the scale of the loss. So the rate is at most the typical
weight. A whitened step changes a layer's outputs by the rate times the root of its width, which bounds it too. A model
that trains from scratch gets these two bounds for each matrix. Fine-tuning and opponents get one rate with a cap.

A briefly trained model keeps the low rate of trained layers, and the first message names the option that raises it.
Rejected: a rate that rises while successive steps agree, which stays far too low for such a model; and one that grows
with the distance from the start, which rises as far for a well-trained model, and then harms it. Matrix steps gain
nothing for trained layers.

A few steep directions can hold nearly all of a gradient, and swing at any rate, as the boundary term of a
physics-informed network does. Successive gradients then oppose each other while the flat directions still need long
steps. A higher beta damps the swing, so the rate follows beta only where that is very high, as in a fit without noise.

Rejected: a rate for each matrix from its own weights, which is worse for MLPs and no better for CNNs; a longer average,
which harms short runs and precise fits; a rate that never follows beta, which harms precise fits; the cosine of
successive directions in place of gradients; a transformer's need of rows for all models, which harms an LSTM; and
momentum within the matrix step with higher rates for vectors, which together harm precise fits.
"""

import math
from typing import Final

from torch import Tensor

from structlearn.schedule_free.layer_facts import find_adapters, median_width, rounded_scale, typical_inputs
from structlearn.schedule_free.model_facts import ModelFacts

WIDTH_RATE: Final = 0.2
HIGHEST_RATE: Final = 0.015
"""The cap of the rates, except in a model that trains from scratch and in a linear probe."""
PRETRAINED_RATE: Final = 0.003
"""The rate of trained layers, relative to their typical weight."""
BATCH_NORM_FACTOR: Final = 4.0
"""Trained layers with BatchNorm bear a higher rate, because that undoes what a step does to the activations."""
OPPONENT_FACTOR: Final = 0.1
"""Against an opponent beta is low, so the training weights take nearly the whole of each step."""
INPUTS_RATE: Final = 3.0
"""Beside trained layers, the rate of new ones is at most this over their inputs. Trained features are correlated, so
the steps of a unit's weights add up."""
FROZEN_INPUTS_RATE: Final = 6.0
"""Likewise if the trained layers are frozen, so that the noise of a head's steps cannot harm them."""
ADAPTER_RATE: Final = 0.5
"""Likewise for adapters, which change what the trained layers compute."""
TABLE_RATE: Final = 0.001
"""A new table's rate, relative to its initial weights, is this times the root of its rows: each is used more rarely."""
MAX_TABLE_RATE: Final = 0.1
MIN_TABLE_RATE: Final = 0.025
"""The least such rate in a model without new matrices, where nothing else adapts to a table's random start."""

TRANSFORMER_ROWS_PER_WIDTH: Final = 12
"""For its full rate, a model needs a row in a step for each unit of its width, and a transformer so many."""
NARROW_WIDTH: Final = 400
ROWS_PER_WIDTH: Final = 8
"""For its capped rate, a new transformer needs so many rows in a step for each unit of width above the narrow one."""
MIN_BATCH_FACTOR: Final = 0.2

DECAY_STEPS: Final = 1000
"""The rate falls with the root of 1 + steps / this. Noise then moves the weights by the logarithm of a run's length."""
FULL_RATE_SHARE: Final = 0.04
"""The rate falls with the root of 1 - beta only below this."""
BASE_WARMUP: Final = 50
WARMUP_PER_WIDTH: Final = 0.5
"""A transformer warms up for longer. Other models gain nothing by that, and their short runs lose much."""
WARMUP_SPAN: Final = 200
"""A capped rate's warm-up would take so many steps to reach the typical weight. A steeper one harms attention."""
MIN_WARMUP: Final = 10


# --- what the optimizer gets ---------------------------------------------------------------------------------


def choose_rates(model: ModelFacts) -> tuple[float, dict[Tensor, float]]:
    """Return the initial main rate, and the factors of the parameters that have another.

    The main rate is that of the trained layers if any of them takes steps, and otherwise that of new vectors.
    """
    shared = {False: _rate_of_new_layers(model), True: _capped_rate(model, trained=True)}
    rates = {parameter: shared[facts.is_trained] for parameter, facts in model.parameters.items()}
    rates |= table_rates(model) | _adapter_rates(model) | _matrix_rates(model)
    main = shared[model.fine_tunes]
    return main, {parameter: rate / main for parameter, rate in rates.items() if rate != main}


def rate_after(initial: float, step: int, lead_share: float) -> float:
    """Return what a rate has become after a step, without the warm-up. `lead_share` is 1 - beta."""
    return initial / math.sqrt(1 + step / DECAY_STEPS) * math.sqrt(min(lead_share / FULL_RATE_SHARE, 1.0))


def choose_warmup(model: ModelFacts) -> int:
    """Return the number of steps over which the rates rise."""
    if trains_from_scratch(model):
        width = model.typical(trained=False).width if model.has_layer_norm else 0
        return BASE_WARMUP + int(WARMUP_PER_WIDTH * width)
    if model.is_linear_probe or find_adapters(model.parameters):
        return MIN_WARMUP
    rate, typical = _capped_rate(model, trained=model.fine_tunes), model.typical(trained=model.fine_tunes)
    return max(MIN_WARMUP, round(WARMUP_SPAN * rate / typical.scale))


# --- the rates of each kind of parameter ---------------------------------------------------------------------


def trains_from_scratch(model: ModelFacts) -> bool:
    """Return whether all matrices of a model are new, it is no linear probe, and it has no opponent."""
    verdicts = {facts.is_trained for facts in model.parameters.values() if facts.width}
    return verdicts == {False} and not (model.is_linear_probe or model.has_opponent)


def _opponent_factor(model: ModelFacts) -> float:
    return OPPONENT_FACTOR if model.has_opponent else 1.0


def _capped_rate(model: ModelFacts, *, trained: bool) -> float:
    """Return one rate for the trained or the new layers, from their initial weights alone."""
    typical = model.typical(trained=trained)
    rate = min(typical.scale, WIDTH_RATE / math.sqrt(typical.width), HIGHEST_RATE) * _opponent_factor(model)
    if not trained:
        return rate
    factor = BATCH_NORM_FACTOR if 2 * model.batch_norms >= typical.matrices else 1.0
    return min(factor * PRETRAINED_RATE * typical.scale, rate)


def _rate_of_new_layers(model: ModelFacts) -> float:
    """Return the rate of the new parameters that have none of their own."""
    if model.probe_squared_norm is not None:
        # A step changes the outputs by the rate times the norm of the inputs, in which the bias counts as a 1.
        return rounded_scale(WIDTH_RATE / math.sqrt(1 + model.probe_squared_norm)) * _opponent_factor(model)
    typical, members = model.typical(trained=False), model.parameters.values()
    if trains_from_scratch(model):
        return min(typical.scale, WIDTH_RATE * batch_factor(model) / math.sqrt(typical.width))
    rate = _capped_rate(model, trained=False)
    if any(facts.is_trained and facts.width for facts in members):
        inputs = typical_inputs([facts for facts in members if not facts.is_trained])
        limit = INPUTS_RATE if model.fine_tunes else FROZEN_INPUTS_RATE
        rate = min(rate, limit / inputs * _opponent_factor(model))
    elif model.rows and model.has_layer_norm:
        rate *= _capped_batch_factor(typical.width, model.rows)
    return rate


def _matrix_rates(model: ModelFacts) -> dict[Tensor, float]:
    """Return the rates of the matrices and convolutions of a model that trains from scratch."""
    matrices = {weight: facts for weight, facts in model.parameters.items() if facts.fan_in and not facts.is_table}
    if not matrices or not trains_from_scratch(model):
        return {}
    typical = model.typical(trained=False)
    width_rate = WIDTH_RATE * batch_factor(model)
    typical_fan_in = median_width([(facts.fan_in, facts.size) for facts in matrices.values()])
    rates = {}
    for weight, facts in matrices.items():
        fan_in = max(facts.fan_in, typical_fan_in) if facts.is_kernel else facts.fan_in
        rates[weight] = min(typical.scale, width_rate / math.sqrt(fan_in))
    return rates


def _adapter_rates(model: ModelFacts) -> dict[Tensor, float]:
    adapters = find_adapters(model.parameters)
    inputs = typical_inputs([model.parameters[narrowing] for narrowing in adapters[::2]])
    return dict.fromkeys(adapters, min(ADAPTER_RATE / inputs * _opponent_factor(model), _rate_of_new_layers(model)))


def table_rates(model: ModelFacts) -> dict[Tensor, float]:
    """Return the rates of the new tables whose initial weights are too large for the rate of other new layers."""
    usual, rates = _rate_of_new_layers(model), {}
    has_new_matrices = any(
        facts.width and not (facts.is_trained or facts.is_frozen) for facts in model.parameters.values()
    )
    least = 0.0 if has_new_matrices else MIN_TABLE_RATE
    for parameter, facts in model.parameters.items():
        if facts.is_table and not facts.is_trained:
            relative = min(max(TABLE_RATE * math.sqrt(facts.inputs), least), MAX_TABLE_RATE)
            rates[parameter] = relative * rounded_scale(facts.scale) * _opponent_factor(model)
    return {table: rate for table, rate in rates.items() if rate > usual}


# --- small batches -------------------------------------------------------------------------------------------


def rows_for_full_rate(model: ModelFacts) -> int:
    """Return the rows in a step that a model from scratch needs for its full rates."""
    return model.typical(trained=False).width * (TRANSFORMER_ROWS_PER_WIDTH if model.has_layer_norm else 1)


def batch_factor(model: ModelFacts) -> float:
    """Return the factor by which small batches lower its rates, once the first step has shown their rows."""
    if not model.has_counted_rows:
        return 1.0
    return math.sqrt(min(model.rows / rows_for_full_rate(model), 1.0))


def _capped_batch_factor(width: int, rows: float) -> float:
    """Return the factor on the capped rate of a new transformer, such as one that has an opponent."""
    needed = ROWS_PER_WIDTH * (width - NARROW_WIDTH)
    return 1.0 if rows >= needed else max(math.sqrt(rows / needed), MIN_BATCH_FACTOR)
