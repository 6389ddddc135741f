"""Upgrades of the state dicts that methods and trainings of earlier releases have saved. Each runs at loading."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any


def upgrade_alrao_group(group: dict[str, Any], clip_units: object) -> None:
    """Complete a loaded parameter group. It keeps the cap that it has trained with, or else gets `clip_units`."""
    group.setdefault("clip_units", clip_units)
    group.setdefault("clips_by_fan_in", False)


def upgrade_moving_average(
    state: Mapping[str, Any], names: Collection[str], model: Any, tensors_of: Callable[[Any], Mapping[str, Any]]
) -> dict[str, Any]:
    """Return an average's state by the names of the tensors. It used the keys of `state_dict`, which wrappers change.

    Args:
        state: The saved state.
        names: The names of the tensors that are averaged.
        model: The model.
        tensors_of: Returns a model's tensors by these names.
    """
    values = state["values"]
    if not set(names) <= values.keys():
        name_by_id = {id(tensor): name for name, tensor in tensors_of(model).items()}
        by_key = model.state_dict(keep_vars=True)
        values = {name_by_id.get(id(by_key.get(key)), key): value for key, value in values.items()}
    return {"frozen": [], **state, "values": values}


def upgrade_budget_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of `budget`'s pruner. The rules that came after it was saved stay off."""
    return {"merges": False, "from_scratch": False, "learns_scales": False, **state}


def upgrade_target_state(state: Mapping[str, Any], sets: int) -> dict[str, Any]:
    """Return the state of a pruner with a target, without a reading from when fewer experts were traced."""
    upgraded = {"pretrained": False, **state}
    if state["reading"]:
        _step, _excess, totals = state["reading"]
        if len(totals) != sets:
            upgraded["reading"] = []
    return upgraded


def upgrade_importance(saved: Any, shape: Sequence[int]) -> Any:
    """Return the saved importance of the units. If fewer experts were traced, it is of other units: start again."""
    return saved if saved.shape == shape else saved.new_zeros(shape)


def lacks_balanced_factors(state: Mapping[str, Any], factors: str) -> bool:
    """Return whether a state of the pruner `norm` is from when its default `factors` were "usual", and not these."""
    return factors == "balanced" and not state.get("is_balanced")


def upgrade_strength_history(history: Mapping[str, Any]) -> dict[str, Any]:
    """Return the history of automatic strengths. If it does not say when they were raised, they always were."""
    return {"raised_epochs": dict.fromkeys(history["largest_units"], history.get("updates", 0)), **history}


def upgrade_loop_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a user's loop with its best score, and with whether it has taken a step."""
    return {"best": -math.inf, "has_stepped": True, **state}


def lacks_default_auto(state: Mapping[str, Any], methods: Sequence[str]) -> bool:
    """Return whether a state is from when the default optimizer was SGD, and not the `auto` that leads `methods`."""
    return list(state["methods"]) == list(methods[1:])


def add_default_auto(
    saved: Sequence[Any], hooks: Sequence[Any], of_auto: Collection[Any], warn: Callable[[str], None]
) -> list[Any]:
    """Return the states of all step hooks, given those of a training without `auto`, whose hooks start afresh."""
    warn(
        "this state was trained without auto, which is the default optimizer now and continues from its weights; "
        "to continue as before, call run.optimizer(torch.optim.SGD, lr=1)"
    )
    states = iter(saved)
    return [hook.state_dict() if hook in of_auto else next(states) for hook in hooks]
