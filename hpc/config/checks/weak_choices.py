"""Warnings, shown when a run starts, about choices that are allowed but known to train worse than others."""

import math
from collections.abc import Iterator
from typing import Final

from structlearn.arguments.method_defaults import MANY_OUTPUTS, SCALED_INIT_STD
from structlearn.hpc.config.checks.method_checks import ignored_option_warnings
from structlearn.hpc.config.checks.model_checks import has_scaled_layers
from structlearn.hpc.config.checks.training_checks import auto_strength_keys
from structlearn.hpc.config.derived_defaults import SCALED_LAYER_LRS, init_std_has_effect, is_language_model
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import Downpour, count_workers
from structlearn.hpc.config.sections.lr_schedule import WARMUP_KEYS, CustomSchedule, goes_by_step
from structlearn.hpc.config.sections.model import AlexNet, Cnn, Mlp, effective_norm, uses_small_stem
from structlearn.hpc.config.sections.optimizer import CustomOptimizer, Sgd
from structlearn.hpc.config.sections.pruning import has_phases
from structlearn.hpc.runtime.console import format_count
from structlearn.methods.scala import Scaled
from structlearn.methods.unit_pruning import UnitPruning

FEW_STEPS: Final = 1000
"""With fewer steps than this, SGD trains scaled layers with `init_std: 1` less far than plain ones
(``tests/stress/defaults``)."""
RANDOM_MASK_OUTPUTS: Final = 100
"""From here on, a regression with `random` sparsity gets a warning. With 1,000 outputs, half of the weights cost it
seven points of R², and `snip` less than three (``tests/stress/defaults``)."""
FEW_EVALUATIONS: Final = 5
"""With fewer, a strength that is `auto` keeps its first value, often 0, for much of the run."""
DEEP_LAYER_COUNT: Final = 6
"""From this many hidden layers on, tanh and sigmoid train better with edge-of-chaos than with He initialization. With
fewer, tanh gains less than half a point of accuracy, and sigmoid loses
(``experiments/reproductions/hayou/edge_of_chaos``).
"""
HE_GRADIENT_BEHAVIOR: Final = {"tanh": "grow", "sigmoid": "vanish"}
"""What happens to gradients under He initialization, by activation."""
PERIOD_OPTIONS: Final = ("step_size", "milestones", "T_max", "T_0", "total_iters")
"""Options of torch's schedulers that most programs give in epochs."""


def weak_choice_warnings(config: Config, ranks: int, steps: int, adapted_outputs: int = 0) -> Iterator[str]:
    """Yield a warning, with a better alternative, for each known weak choice in a run of ``steps`` steps.

    `adapted_outputs` is the number of outputs to which the model's scaled layers have adapted, if they have.
    """
    optimizer, exchange, training = config.optimizer, config.exchange, count_workers(config.exchange, ranks)
    yield from _init_warnings(config)
    yield from ignored_option_warnings(config)
    yield from _schedule_warnings(config)
    yield from optimizer.weak_choices()
    yield from _scaled_layer_warnings(config, steps, adapted_outputs)
    yield from _auto_strength_warnings(config, steps)
    if isinstance(config.pruning, UnitPruning) and config.penalties:
        yield (
            f"penalties add to the one that pruning.name: {config.pruning.name} has itself, which often costs "
            f"accuracy; leave them out, or lower the strengths"
        )
    if has_phases(config.pruning) and config.swa is not None:
        yield (
            f"pruning.name: {config.pruning.name} may end the run before the mean of swa begins, after "
            f"{config.swa.start * config.epochs:g} epochs; ema averages from the first step on"
        )
    if isinstance(exchange, Downpour) and exchange.updates == "sum" and training > 1:
        momentum = (optimizer.options if isinstance(optimizer, CustomOptimizer) else vars(optimizer)).get("momentum")
        if isinstance(momentum, float) and momentum > 0:
            yield (
                f"exchange.updates: sum adds up the steps of {training} ranks, which with optimizer.momentum: "
                f"{momentum:g} often fails; set the momentum to 0 and a lower rate, or take updates: mean"
            )


def repeated_data_warnings(config: Config, steps_per_pass: int, earlier_steps: int = 0) -> Iterator[str]:
    """Yield a warning if the steps of a language model, as given or from `tokens`, exceed one pass over its data.

    `earlier_steps` are those of the order that the training of ``model.weights`` has taken.
    """
    if config.steps is not None and earlier_steps + config.steps > steps_per_pass and is_language_model(config):
        passes = math.ceil(100 * (earlier_steps + config.steps) / steps_per_pass) / 100
        who = "together with the training of model.weights, the run" if earlier_steps else "the run"
        yield (
            f"{config.length_key}: {who} makes {passes:,g} passes over its training data, so it repeats tokens; one "
            f"pass has {format_count(steps_per_pass, 'step')}. If that is not meant, give more data or a shorter run"
        )


def random_mask_warnings(config: Config, task: str, outputs: int) -> Iterator[str]:
    """Yield a warning for a random mask on the output layer of a regression with many outputs."""
    sparsity = config.sparsity
    is_everywhere = sparsity is not None and sparsity.name == "random" and sparsity.layers is None
    if is_everywhere and task == "regression" and outputs >= RANDOM_MASK_OUTPUTS:
        yield (
            f"sparsity.name: random takes features that it needs from each of the {outputs:,} outputs; unless it is a "
            f"control, take snip, or leave the output layer out of sparsity.layers"
        )


def _auto_strength_warnings(config: Config, steps: int) -> Iterator[str]:
    """Yield a warning if automatic strengths will rarely be adjusted."""
    every_steps = config.evaluation.every_steps
    epochs = -(-steps // every_steps) if every_steps else config.epochs
    evaluations = -(-epochs // config.evaluation.every_epochs)
    if evaluations < FEW_EVALUATIONS and (keys := ", ".join(auto_strength_keys(config))):
        yield (
            f"{keys}: auto adjusts the strength only after an evaluation, and this run has {evaluations}; "
            f"evaluate about 20 times, for example with steps and evaluation.every_steps"
        )


def _scaled_layer_warnings(config: Config, steps: int, adapted_outputs: int) -> Iterator[str]:
    """Yield a warning if scaled layers will learn slowly."""
    pruning, optimizer = config.pruning, config.optimizer
    if not isinstance(pruning, Scaled) or adapted_outputs >= MANY_OUTPUTS:
        return
    layers, has_effect = f"the scaled layers of pruning.name: {pruning.name}", init_std_has_effect(config)
    is_ignored = pruning.has_own_init_std and not has_effect and not adapted_outputs
    if is_ignored and getattr(config.model, "weights", None) is None:
        yield "pruning.init_std: it has no effect, because no layer feeds a BatchNorm; leave it out"
    if isinstance(optimizer, Sgd):
        usual, is_fast = SCALED_LAYER_LRS["sgd"]["optimizer.lr"], has_effect and (pruning.init_std or 1) < 1
        if optimizer.lr < usual / 10:
            yield f"optimizer.lr: {optimizer.lr:g} is low for {layers}, which learn slowly so; {usual:g} suits them"
        elif pruning.prefers_auto and has_effect:
            yield f"with a target, {layers} learn less with sgd than with optimizer.name: auto"
        elif round(optimizer.lr / (1 - optimizer.momentum), 6) <= usual and steps < FEW_STEPS and not is_fast:
            faster = f"give pruning.init_std: {SCALED_INIT_STD:g}, " * has_effect
            yield (
                f"{steps} steps are few for {layers}, which start slowly with sgd; {faster}raise "
                f"{config.length_key}, or take optimizer.name: adam"
            )
    if isinstance(optimizer, CustomOptimizer) and optimizer.lr is None:
        yield (
            f"optimizer.lr: the default of {optimizer.name} may be too low for {layers}; "
            f"{SCALED_LAYER_LRS['adam']['optimizer.lr']:g} suits them with adam"
        )


def _init_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if a deep model without normalization is poorly initialized."""
    model = config.model
    if effective_norm(model) != "none":
        return
    if isinstance(model, Mlp):
        layers = len(model.widths)
    elif isinstance(model, Cnn):
        layers = len(model.channels) + len(model.hidden)
    elif isinstance(model, AlexNet):
        convolutions, linear = (3, 1) if uses_small_stem(model, getattr(config.data, "size", 0)) else (5, 2)
        layers = convolutions + (linear if model.hidden is None else len(model.hidden))
    else:
        return
    drawn = model.initialisation == "he" and model.weights is None and not has_scaled_layers(config)
    if drawn and layers >= DEEP_LAYER_COUNT and model.activation in HE_GRADIENT_BEHAVIOR:
        yield (
            f"model.initialisation: he lets gradients {HE_GRADIENT_BEHAVIOR[model.activation]} through {layers} "
            f"layers of {model.activation} without normalization; edge keeps their size (structlearn signal shows both)"
        )


def _schedule_warnings(config: Config) -> Iterator[str]:
    """Yield a warning if a schedule is not needed or has no effect, or if one by step seems to be meant by epoch."""
    given_keys = ["name"] * (config.schedule.name != "constant")
    given_keys += [key for key in WARMUP_KEYS if getattr(config.schedule, key)]
    if config.optimizer.chooses_lr and config.optimizer.averages_weights and given_keys:
        yield (
            f"schedule.{given_keys[0]}: optimizer.name: {config.optimizer.name} needs neither a schedule nor a "
            f"warm-up; this one is applied as a factor on the rate that it chooses, so leave schedule out unless you "
            f"want that"
        )
    by_step = goes_by_step(config.schedule, budget_in_steps=config.steps is not None)
    if config.epochs == 1 and hasattr(config.schedule, "interval") and not by_step:
        yield (
            f"schedule.name: {config.schedule.name} changes the learning rate between epochs, and this run has only "
            f"one, so the rate never falls; give schedule.interval: step"
        )
    if not (by_step and config.steps is None and isinstance(config.schedule, CustomSchedule)):
        return
    for key in PERIOD_OPTIONS:
        given = config.schedule.options.get(key)
        periods = given if isinstance(given, list) else [given]
        if periods and all(isinstance(each, int) and each <= config.epochs for each in periods):
            yield (
                f"schedule.{key}: {given} counts steps, because {config.schedule.name} is stepped after each one; if "
                f"epochs are meant, give schedule.interval: epoch"
            )
