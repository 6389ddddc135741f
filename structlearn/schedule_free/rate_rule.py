"""All formulas for the learning rates of `auto` and their warm-up. `methods.auto` states them for users.

A step moves each weight by about the rate, whatever the scale of the loss. So the rate is at most the typical
weight. A whitened step changes a layer's outputs by the rate times the root of its inputs, which bounds it too. A model
that trains from scratch gets these two bounds for each matrix.

All else shares one rate with a cap. A vector's step is not whitened: it shifts all of a layer's outputs at once, for
every sample, so a narrow model does not bear a longer one. Without the cap, policy gradients collapse.

A briefly trained model keeps the low rate of trained layers, and the first message names the option that raises it.
Rejected: a rate that rises while successive steps agree, which stays far too low for such a model; and one that grows
with the distance from the start, which rises as far for a well-trained model, and then harms it. Matrix steps gain
nothing for trained layers.

A few steep directions can hold nearly all of a gradient, and swing at any rate, as the boundary term of a
physics-informed network does. Successive gradients then oppose each other while the flat directions still need long
steps. A higher beta damps the swing, so the rate follows beta only where that is very high, as in a fit without noise.

Rejected: a rate for each matrix from its own weights, which is worse for MLPs and no better for CNNs; a rate for each
vector from its length or from the lowest rate of any matrix, which leaves a policy's spread too fast; a longer average,
which harms short runs and precise fits; a rate that never follows beta, which harms precise fits; the cosine of
successive directions in place of gradients; a transformer's need of rows for all models, which harms an LSTM; and
momentum within the matrix step with higher rates for vectors, which together harm precise fits.
"""

import math
from typing import Final

from torch import Tensor

from structlearn.schedule_free.layer_facts import (
    TypicalWeights,
    find_adapters,
    median_width,
    rounded_scale,
    typical_inputs,
)
from structlearn.schedule_free.model_facts import ModelFacts

WIDTH_RATE: Final = 0.2
HIGHEST_RATE: Final = 0.015
"""The cap of the shared rate."""
MIN_INPUTS: Final = 32
"""A matrix with fewer inputs gets the rate for so many. Higher rates gain nothing in small regressions."""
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

DECAY_STEPS: Final = 1000
"""The rate falls with the root of 1 + steps / this. Noise then moves the weights by the logarithm of a run's length."""
FULL_RATE_SHARE: Final = 0.04
"""The rate falls with the root of 1 - beta only below this."""
MIN_WARMUP: Final = 10
WIDTH_PER_WARMUP_STEP: Final = 3
"""A new transformer warms up for longer: a steep start harms attention. Other models' short runs lose much by that."""


# --- what the optimizer gets ---------------------------------------------------------------------------------


def choose_rates(model: ModelFacts) -> tuple[float, dict[Tensor, float]]:
    """Return the initial main rate, and the factors of the parameters that have another.

    The main rate is that of the trained layers if any of them takes steps, and otherwise that of new vectors.
    """
    shared = {False: _rate_of_new_layers(model), True: _rate_of_trained_layers(model)}
    rates = {parameter: shared[facts.is_trained] for parameter, facts in model.parameters.items()}
    rates |= table_rates(model) | _adapter_rates(model) | _matrix_rates(model)
    rates = {parameter: rate * model.parameters[parameter].rate_factor for parameter, rate in rates.items()}
    main = shared[model.fine_tunes]
    return main, {parameter: rate / main for parameter, rate in rates.items() if rate != main}


def rate_after(initial: float, step: int, lead_share: float) -> float:
    """Return what a rate has become after a step, without the warm-up. `lead_share` is 1 - beta."""
    return initial / math.sqrt(1 + step / DECAY_STEPS) * math.sqrt(min(lead_share / FULL_RATE_SHARE, 1.0))


def choose_warmup(model: ModelFacts) -> int:
    """Return the number of steps over which the rates rise."""
    tunes_matrices = any(
        facts.width and facts.is_trained and not facts.is_frozen for facts in model.parameters.values()
    )
    width = model.typical(trained=False).width if model.has_new_layer_norm and not tunes_matrices else 0
    return max(MIN_WARMUP, width // WIDTH_PER_WARMUP_STEP, model.least_warmup)


# --- the rates of each kind of parameter ---------------------------------------------------------------------


def _opponent_factor(model: ModelFacts) -> float:
    return OPPONENT_FACTOR if model.has_opponent else 1.0


def _shared_rate(model: ModelFacts, typical: TypicalWeights) -> float:
    """Return the rate that some layers' typical matrix bears, up to the cap."""
    rate = min(typical.scale, WIDTH_RATE * batch_factor(model) / math.sqrt(typical.width), HIGHEST_RATE)
    return rate * _opponent_factor(model)


def _rate_of_trained_layers(model: ModelFacts) -> float:
    typical = model.typical(trained=True)
    factor = BATCH_NORM_FACTOR if 2 * model.batch_norms >= typical.matrices else 1.0
    return min(factor * PRETRAINED_RATE * typical.scale, _shared_rate(model, typical))


def _rate_of_new_layers(model: ModelFacts) -> float:
    """Return the rate of the new parameters that have none of their own."""
    if model.probe_squared_norm is not None:
        # A step changes the outputs by the rate times the norm of the inputs, in which the bias counts as a 1.
        return rounded_scale(WIDTH_RATE / math.sqrt(1 + model.probe_squared_norm)) * _opponent_factor(model)
    rate = _shared_rate(model, model.typical(trained=False))
    if not model.has_trained_matrices:
        return rate
    inputs = typical_inputs([facts for facts in model.parameters.values() if not facts.is_trained])
    limit = INPUTS_RATE if model.fine_tunes else FROZEN_INPUTS_RATE
    return min(rate, limit / inputs * _opponent_factor(model))


def _matrix_rates(model: ModelFacts) -> dict[Tensor, float]:
    """Return the rates of the matrices and convolutions of a model that trains from scratch."""
    matrices = {weight: facts for weight, facts in model.parameters.items() if facts.fan_in and not facts.is_table}
    if not matrices or model.has_trained_matrices or model.is_linear_probe or model.has_opponent:
        return {}
    typical = model.typical(trained=False)
    width_rate = WIDTH_RATE * batch_factor(model)
    typical_fan_in = median_width([(facts.fan_in, facts.size) for facts in matrices.values()])
    rates = {}
    for weight, facts in matrices.items():
        fan_in = max(facts.fan_in, MIN_INPUTS, typical_fan_in if facts.is_kernel else 0)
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
    """Return the rows in a step that a model needs for its full rates; 0 if any number will do."""
    if model.has_trained_matrices or model.is_linear_probe:
        return 0
    return model.typical(trained=False).width * (TRANSFORMER_ROWS_PER_WIDTH if model.has_new_layer_norm else 1)


def batch_factor(model: ModelFacts) -> float:
    """Return the factor by which small batches lower its rates, once the first step has shown their rows."""
    needed = rows_for_full_rate(model)
    return math.sqrt(model.rows / needed) if model.has_counted_rows and 0 < model.rows < needed else 1.0
