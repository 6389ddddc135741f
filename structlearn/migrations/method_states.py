"""The state dicts of single methods. Each function is for one `load_state_dict`, in a run and in a user's loop."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

ALRAO_MARK: Final = "clips_by_fan_in"
"""The key of a saved parameter group of Alrao. It is true if the training had the cap of version 0.7.0 and later."""


def upgrade_alrao_state(state: Mapping[str, Any], clip_units: float | None) -> tuple[dict[str, Any], str]:
    """Return the state of Alrao's optimizer, and a warning if its steps had another cap.

    Args:
        state: The saved state.
        clip_units: The option of the optimizer that loads it, for a state from before there was a cap.
    """
    groups, warning = [], ""
    for saved in state["param_groups"]:
        group = {**saved, "clip_units": saved.get("clip_units", clip_units)}  # in the order of a whole run
        has_present_cap = group.pop(ALRAO_MARK, False)
        if group["clip_units"] is not None and not has_present_cap:
            warning = (
                "alrao: this state was trained with another cap on the steps. Further steps have today's clip_units, "
                "which takes the true fan-in of heads, embeddings, recurrent layers and transposed convolutions"
            )
        groups.append(group)
    return {**state, "param_groups": groups}, warning


def upgrade_moving_average(
    state: Mapping[str, Any], names: Collection[str], find_names: Callable[[], Mapping[str, str]]
) -> dict[str, Any]:
    """Return an average's state by the names of the tensors. It used the keys of `state_dict`, which wrappers change.

    Args:
        state: The saved state.
        names: The names of the tensors that are averaged.
        find_names: Returns the name for each key of the model's `state_dict`.
    """
    values = state["values"]
    if not set(names) <= values.keys():
        name_by_key = find_names()
        values = {name_by_key.get(key, key): value for key, value in values.items()}
    return {"frozen": [], **state, "values": values}


def upgrade_budget_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of `budget`'s pruner. The rules that came after it was saved stay off."""
    return {"merges": False, "from_scratch": False, "learns_scales": False, **state}


def upgrade_norm_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of `norm`'s pruner. One that does not say that its factors were balanced had others."""
    return {"is_balanced": False, **state}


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


def upgrade_distillation_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a pruner's distillation, with whether the model began with a trained output layer."""
    return {"has_trained_outputs": False, **state}


def upgrade_shade_averages(state: Mapping[str, Any], initial: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a model's state that replace SHADE's averages by position, which start again.

    Up to version 0.6.0, a rectifier behind a switch of ShrinkNets had these in place of one for each unit.

    Args:
        state: The state dict of the model.
        initial: The averages of one rectifier whose units lie along the last axis, by their keys in that state.
    """
    return {key: own for key, own in initial.items() if key in state and state[key].shape != own.shape}


def upgrade_strength_state(state: Mapping[str, Any]) -> tuple[dict[str, Any], str]:
    """Return the state of automatic strengths, and a warning if they had no guard, as in version 0.1.2.

    The guard then starts without validations. If the history does not say when strengths were raised, they always were.
    """
    history = state["history"]
    raised_epochs = dict.fromkeys(history["largest_units"], history.get("updates", 0))
    upgraded = {"guard": {}, **state, "history": {"raised_epochs": raised_epochs, **history}}
    if upgraded["guard"]:
        return upgraded, ""
    return upgraded, (
        f"{', '.join(state['strengths'])} is auto, and had no limit when this state was saved. From the next "
        f"validation on, it is limited by the training loss and the validation score, so it may be lower"
    )
