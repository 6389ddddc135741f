"""What the optimizer has made of the sections `optimizer` and `schedule`."""

from collections.abc import Sequence

from torch import Tensor
from torch.optim import Optimizer

from structlearn.alrao import Alrao
from structlearn.arguments.used_values import UsedValue
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.lr_schedule import WsdSchedule, goes_by_step
from structlearn.hpc.config.sections.optimizer import Adam
from structlearn.hpc.methods.optim.parameter_groups import OptimizerPart
from structlearn.hpc.methods.optim.run_optimizer import RunOptimizer
from structlearn.schedule_free.auto_optimizer import AutoOptimizer
from structlearn.schedule_free.auto_rate import AutoRate
from structlearn.torch_utils.combined_optimizer import CombinedOptimizer
from structlearn.training.core import TrainingCore


def optimizer_choices(
    config: Config, training: TrainingCore, optimizer: Optimizer, parts: Sequence[OptimizerPart]
) -> dict[str, UsedValue]:
    """Return the entries of a new optimizer, of its groups, and of the schedule."""
    by_step = goes_by_step(config.schedule, budget_in_steps=config.steps is not None)
    entries: dict[str, UsedValue] = {"schedule.interval": {"value": "step" if by_step else "epoch"}}
    if isinstance(config.schedule, WsdSchedule) and config.schedule.decay_steps is not None:
        entries["schedule.decay_fraction"] = {"reason": "schedule.decay_steps overrides it"}
    built = optimizer.parts if isinstance(optimizer, CombinedOptimizer) else [optimizer]
    # A custom OptimizerMethod is one part, whatever it builds.
    for part, own in zip(parts, built if len(built) == len(parts) else [optimizer], strict=False):
        for key in {part.key, *(group.key for group in part.groups)}:
            entries |= _part_choices(key, part, own)
        name = "adamw" if isinstance(part.section, Adam) and part.section.decoupled else part.section.name
        for group in part.groups:
            entries[f"{group.key}.name"] = {"value": name}
            entries[f"{group.key}.decay"] = {"value": config.optimizer.decay}
    decayed = {group.key for part in parts for group in part.groups if group.decays}
    for number, given in enumerate(config.optimizer.groups):
        key = f"optimizer.groups.{number}"
        if key not in decayed and given.weight_decay:
            entries[f"{key}.weight_decay"] = {"reason": "weight decay acts on none of the group's parameters"}
        elif key not in decayed and f"{key}.weight_decay" in entries:
            entries[f"{key}.weight_decay"] = {"value": 0.0}
    entries.pop("optimizer.name", None)  # `auto` is the name of an optimizer
    if isinstance(optimizer, RunOptimizer) and optimizer.graph is not None:
        entries["optimizer.create_graph"] = {"value": True}
    if isinstance(training.model, Alrao):
        entries["optimizer.head"] = {"value": training.model.head}
    return entries


def _part_choices(key: str, part: OptimizerPart, built: Optimizer) -> dict[str, UsedValue]:
    """Return the rate and the decay that the section or a group gets from its optimizer."""
    entries: dict[str, UsedValue] = {}
    for option in ("lr", "weight_decay"):
        value = getattr(part.section, option, None)
        if isinstance(built, AutoOptimizer) and value is None:
            entries[f"{key}.{option}"] = {"rule": "as auto chooses"}
            continue
        if value is None:
            value = (getattr(built, "defaults", None) or {}).get(option)  # a wrapper may have none
        if value is not None and not (key == "optimizer" and value == "auto"):
            entries[f"{key}.{option}"] = {"value": value.tolist() if isinstance(value, Tensor) else value}
    return entries


def auto_choices(config: Config, training: TrainingCore) -> dict[str, UsedValue]:
    """Return what the optimizer `auto` has decided so far; nothing for another one."""
    rate, optimizer = training.rate_control, training.active_optimizer
    if not isinstance(rate, AutoRate) or not isinstance(optimizer, AutoOptimizer):
        return {}
    verdicts = [facts.is_trained for facts in rate.facts.parameters.values()]
    trained, tensors = sum(verdicts), len(verdicts)
    entries: dict[str, UsedValue] = {"optimizer.pretrained": {"value": trained == tensors}}
    if 0 < trained < tensors:
        entries["optimizer.pretrained"] = {"rule": f"{trained} of {tensors} parameter tensors"}
    if rate.facts.has_opponent:
        entries["optimizer.adversarial"] = {"value": True}
    if rate.rank_factor.ranks > 1:
        entries["optimizer.averaged_ranks"] = {"value": rate.rank_factor.ranks}
    if config.optimizer.weight_decay is None:
        decays = [
            group.get("default_decay", 0.0)
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter in optimizer.decayed
        ]
        decay = max(decays, default=0.0)
        entries["optimizer.weight_decay"] = {"value": decay}
        if decay:
            entries["optimizer.weight_decay"]["rule"] = f"{decay:g} on {decays.count(decay)} of the weight tensors"
    return entries
