"""The one definition of each default that both a method's options and the class that implements it have.

The options in :mod:`structlearn.methods` serve :func:`structlearn.prepare` and a run's configuration alike. The classes
that implement them can be used alone, and cannot import the options, so both read their defaults here. A default that
only the options have is defined there. This module imports nothing, since configurations are checked without torch.

Changing a value changes new runs: add an entry to ``hpc/config/default_sets.py``, so that runs that
have begun keep the old one.
"""

from typing import Any, Final

# SGD, where no optimizer is chosen.
SGD_LR: Final = 0.02
SGD_MOMENTUM: Final = 0.9
SCALED_SGD_LR: Final = 1.0
"""With scaling layers (Wolinski 2020, section 3.2)."""
SCALED_SGD_MOMENTUM: Final = 0.0
SCALED_ADAPTIVE_LRS: Final = {"adam": 0.01, "adagrad": 0.1, "rmsprop": 0.01}
"""Rates for scaled layers in a model with few outputs: ten times those of plain layers, whose weights are smaller."""

# Adam, and Alrao-Adam.
ADAM_BETAS: Final = (0.9, 0.999)
ADAM_EPS: Final = 1e-8

SCHEDULE_FREE_LR: Final = 0.0025
"""The default of the `schedulefree` package."""

# Alrao.
ALRAO_LR_MIN: Final = 1e-5
SCALED_ALRAO_LR_MIN: Final = 0.01
"""With scaled layers. Rejected: a higher upper end; BatchNorms are not scaled, and at 100 some runs fail."""
ALRAO_LR_MAX: Final = 10.0
ALRAO_LR_LIMIT: Final = 1e9
"""The largest allowed rate: up to it, a diverging unit is detected before its weights overflow float32."""
ALRAO_HEADS: Final = 10
ALRAO_THETA: Final = 0.999
ALRAO_PER: Final = "batch"

# Structured pruning.
PRUNING_PATIENCE: Final = 50
PRUNING_THRESHOLD: Final = 1e-3
PRUNING_PENALTY: Final = "group_lasso"
NORM_FACTORS: Final = "usual"
"""The default `factors` of the class `Norm`, as published. The method `norm` defaults to "balanced"."""
SCALING: Final = "sqrt_log"
SCALED_INIT_STD: Final = 0.1
"""Initial size of scaled weights before a BatchNorm. With the published 1 they hardly move
(``experiments/reproductions/wolinski/scala_start``)."""
FEW_OUTPUTS: Final = 10
"""The published scalings and strengths were chosen on this many classes. Our defaults adapt to more outputs."""
MANY_OUTPUTS: Final = 1000
"""From this many on, scaled layers are fully adapted, and learn as fast as plain ones."""
SHRINKNETS_POWER: Final = 2
SHRINKNETS_RULE: Final = "sign_variance"
SHRINKNETS_GAMMA: Final = 0.99
SHRINKNETS_INIT: Final = "positive"

# Unstructured pruning.
SPARSITY: Final = 0.9
SPARSITY_SCOPE: Final = "global"
TICKET_SCOPE: Final = "layer"

# Penalties.
PENALTY_FACTORS: Final = "bayesian"
SPARSE_GROUP_LASSO_MIX: Final = 0.5

# MaxMin.
MAXMIN_KEEP: Final = "width"

# Regularizers.
DISTILLATION_WEIGHT: Final = 1.0
DISTILLATION_TEMPERATURE: Final = 2.0
DROPOUT_RATE: Final = 0.5
EMBEDDING_DROPOUT_RATE: Final = 0.1
"""For a model with an embedding table. 0.5 cost a small GPT over ten points (``tests/stress/defaults``)."""
LABEL_SMOOTHING_RATE: Final = 0.1
TARGETED_DROPOUT_SHARE: Final = 0.5
TARGETED_DROPOUT_RATE: Final = 0.5
NORM_NOISE_SHIFT: Final = 0.5
NORM_NOISE_SCALE: Final = 1.25
NORM_NOISE_SPREAD: Final = 0.1
AUTO_DECAY_START: Final = 1e-20
"""The weight decay that an optimizer is built with for `auto`. It is also the least that `auto` sets: too small to
have an effect, but unlike 0 it keeps the optimizer on one code path."""
REVE_STRENGTH: Final = 1e-4
REVE_VARIANCE: Final = 1e-2
REVE_SAMPLES: Final = 12
REVE_REFRESH: Final = 1
REVE_ON: Final = "z"
VARIATIONAL_PRIOR: Final = "gaussian"
VARIATIONAL_DEVIATION: Final = 0.1
VARIATIONAL_SAMPLES: Final = 10

# Compressed exchanges.
CODEC_BLOCK: Final = 256
"""The numbers that share a scale."""
CODEC_BLOCK_BYTES: Final = {
    "bf16": 2 * CODEC_BLOCK,
    "int8": 4 + CODEC_BLOCK,
    "int4": 1 + CODEC_BLOCK // 2,
    "sign": 1 + CODEC_BLOCK // 8,
}

IGNORE_INDEX: Final = -100
"""The label that torch's losses ignore."""

AUTO_SETTING: Final[dict[str, Any]] = {"lr": 1.0, "betas": (0.9, 0.99), "warmup_steps": 40, "r": 2.0}
"""The options of `auto`'s optimizer. Its `lr` is a factor on the chosen rate; `r` lets the average forget the start."""
