"""What the methods have chosen for `pruning`, `sparsity`, `regularizers` and `penalties`."""

import math
from typing import Any

from structlearn import methods
from structlearn.arguments.used_values import UsedValue
from structlearn.budget import StepPruner
from structlearn.budget.latency import Latency
from structlearn.hpc.config.checks.pruning_checks import size_target_of
from structlearn.hpc.config.run_config import Config
from structlearn.methods.penalties import LayerPenalty
from structlearn.methods.sparsity import Sparsity, ticket
from structlearn.methods.unit_pruning import EPOCH_OPTIONS, UnitPruning
from structlearn.training.core import TrainingCore
from structlearn.training.saved_options import default_dropouts


def method_choices(config: Config, training: TrainingCore) -> dict[str, UsedValue]:
    """Return the entries that follow from the methods' options and the data."""
    entries: dict[str, UsedValue] = {}
    for key, method in config.method_sections.items():
        values = _chosen_options(method, training)
        values |= _chosen_pruning_options(method, training, sgd=config.optimizer.is_sgd)
        entries |= {f"{key}.{option}": {"value": value} for option, value in values.items()}
        if isinstance(method, methods.label_noise) and "deviation" in values and training.setting.deviation is not None:
            entries[f"{key}.deviation"]["rule"] = f"{values['deviation']:g} of the targets' standard deviation"
    if isinstance(config.pruning, UnitPruning) and config.pruning.target is not None:
        entries |= {f"pruning.{option}": {"reason": "pruning.target prunes by steps"} for option in EPOCH_OPTIONS}
    return entries


def _chosen_options(method: object, training: TrainingCore) -> dict[str, Any]:
    values: dict[str, Any] = {}
    if isinstance(method, LayerPenalty | methods.variational) and method.strength is None:
        values["strength"] = training.setting.share(None, method.share)
    if isinstance(method, methods.dropout | methods.dropconnect) and method.rate is None:
        values["rate"] = default_dropouts(training.regularizers)[0].rate
    if isinstance(method, methods.label_noise):
        option, amount = method.amount(training.setting)
        values[option] = amount
    if isinstance(method, ticket):
        rates = method.rates()
        values |= {
            "share": round(1 - math.prod(1 - rate for rate in rates), 12),
            "rate": rates[0],
            "rounds": len(rates),
        }
    if isinstance(method, Sparsity) and training.sparsifier is not None:
        values["rescale"] = training.sparsifier.rescales
    if isinstance(method, methods.magnitude) and method.scope is None and training.sparsifier is not None:
        values["scope"] = training.sparsifier.scope
    return values


def _chosen_pruning_options(method: object, training: TrainingCore, *, sgd: bool) -> dict[str, Any]:
    values: dict[str, Any] = {}
    if isinstance(method, UnitPruning) and not method.fine_tuning:
        values["min_lr"] = method.lowest_lr
    if isinstance(method, methods.norm | methods.bn_lasso):
        values["proximal"] = method.shrinks(sgd=sgd)
    if isinstance(method, methods.norm):
        values["strength"] = training.setting.share(method.strength)
        if method.penalty == "sparse_group_lasso":
            values["mix"] = method.l1_share
    if isinstance(method, methods.shrinknets) and method.rule == "threshold":
        values["threshold"] = method.switch_threshold
    if isinstance(method, methods.shrinknets) and method.rule == "sign_variance":
        values["gamma"] = method.sign_memory
    return values


def pruner_choices(config: Config, training: TrainingCore) -> dict[str, UsedValue]:
    """Return the teacher and the schedule of pruning to a size. A resumed run has both from its checkpoint."""
    pruner, distillation = training.pruner, training.distillation
    if not isinstance(pruner, StepPruner):
        return {}
    section, _ = size_target_of(config.pruning)
    entries: dict[str, UsedValue] = {f"{section}.until_step": {"value": pruner.schedule.until_step}}
    if isinstance(pruner.limit.measure, Latency):
        entries[f"{section}.latency_batch_size"] = {"value": pruner.limit.measure.batch_size}
    if distillation is not None and (distillation.waits_for_cut or distillation.teacher is not None):
        entries["pruning.distill"] = {"value": True, "rule": "true (the unpruned model is the teacher)"}
    else:
        entries["pruning.distill"] = {"value": False}
    return entries
