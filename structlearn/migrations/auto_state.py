"""The state of `auto`: that of its optimizer, of its step hook, and of each stack of matrices in it.

Versions up to 0.7.0 had four rules for the rates. A training of any of them continues under today's rule, with a
factor that keeps each rate that its state shows.

- Rule 1 took the steps of `ScheduleFreeAdamW`, and has no state of the step control. Its rates do not suit matrix
  steps, so it gets today's, and repeats the warm-up.
- Rules 1 and 2 judged the model as a whole, and have only a *probe* of it.
- Rules 3 and 4 have the facts of each parameter. Under rule 3, all new layers had one rate.
"""

import math
import re
from collections.abc import Mapping
from typing import Any, Final

_ByName = Mapping[str, Mapping[str, Any]]
_WIDTH_RATE: Final = 0.2
"""A matrix had this over the root of its inputs; a linear probe, over that of 1 plus their squared norm."""
_MIN_INPUTS: Final = 32
_BASE_WARMUP: Final = 50
"""Under rule 4 a new model warmed up for at least so many steps."""
_FIRST_LEAD_SHARE: Final = 0.2


def upgrade_optimizer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return the optimizer's state with the beta that its leads have. The weights and their average stay as they are.

    Rule 1 had no default weight decay. Its squared gradients are not in units of the peak norm, so they start again.
    """
    if "lead_share" in state["param_groups"][0]:
        return state
    groups = [
        {**group, "default_decay": 0.0, "lead_share": 1 - group["betas"][0], "warmup_start": group["steps"]}
        for group in state["param_groups"]
    ]
    states = {
        index: {**entries, **{key: entries[key].clone().zero_() for key in entries.keys() & {"step", "exp_avg_sq"}}}
        for index, entries in state["state"].items()
    }
    return {**state, "param_groups": groups, "state": states}


def upgrade_hook_state(
    state: dict[str, Any], present: _ByName, lr_scale: float
) -> tuple[dict[str, Any], dict[str, float]]:
    """Return the hook's state in today's form, and the rates of an earlier rule that its parameters keep.

    Args:
        state: The saved state. Only today's has the entry "facts".
        present: The facts of each parameter in the model that loads it. Their shapes fill in what is not stored.
        lr_scale: The option of the hook that loads it, for a state that does not store it.
    """
    if "facts" in state:
        return state, {}
    facts = _upgrade_facts(state, present)
    control = state.get("control") or _control_for_rule_1(state)
    upgraded = {"rank_factor": {}, "lr_scale": lr_scale, **state, "facts": facts, "control": control, "scale": None}
    if state.get("control"):
        return upgraded, _earlier_rates(state, facts["parameters"])
    upgraded["health"] = {**state["health"], "usual_norm": 0.0}  # it could be far below an ordinary norm
    if state["pending"] is not None:  # the norm and the first losses, in place of two norms and a cosine
        norm = float(state["pending"][0])
        upgraded["pending"] = state["pending"].new_tensor([norm, norm, math.nan])
    return upgraded, {}


def _upgrade_facts(state: Mapping[str, Any], present: _ByName) -> dict[str, Any]:
    probe, control = state["probe"], state.get("control") or {}
    if "parameters" in state:  # the first of these lack `fan_in` and `is_kernel`
        parameters = {
            name: {**present.get(name, {}), "may_be_table": False, **facts}  # a matrix keeps the bases that it has
            for name, facts in state["parameters"].items()
        }
    else:
        parameters = {name: _facts_from_probe(name, facts, probe) for name, facts in present.items()}
    rows, probe_rate = state.get("rows", control.get("rows", 0.0)), state.get("linear_probe_rate")
    has_trained_matrices = any(facts["is_trained"] and facts["width"] for facts in parameters.values())
    warmup = 0
    if state.get("rule") == 4 and not (has_trained_matrices or probe_rate or probe["has_opponent"]):
        warmup = _BASE_WARMUP
        for facts in parameters.values():
            facts["rate_factor"] = _factor_of_few_inputs(facts, probe["weight_scale"])
    return {
        "parameters": parameters,
        "batch_norms": probe["batch_norms"],
        "has_opponent": probe.get("has_opponent", False),
        "rows": rows,
        "has_counted_rows": bool(rows) and not control.get("rows_assumed"),
        "probe_squared_norm": (_WIDTH_RATE / probe_rate) ** 2 - 1 if probe_rate else None,
        "least_warmup": warmup,
    }


def _factor_of_few_inputs(facts: Mapping[str, Any], typical_weight: float) -> float:
    """Return how much higher a new matrix's rate was under rule 4, which counted its inputs however few they were."""
    if facts["is_kernel"] or facts["is_table"] or not 0 < facts["fan_in"] < _MIN_INPUTS:
        return 1.0
    earlier, now = (min(typical_weight, _WIDTH_RATE / math.sqrt(inputs)) for inputs in (facts["fan_in"], _MIN_INPUTS))
    return earlier / now


def _facts_from_probe(name: str, present: Mapping[str, Any], probe: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter's facts at the start of its training. Judging its present values would call it trained."""
    return {
        **present,
        "is_trained": probe["pretrained"] and name not in probe["new_parameters"],
        "reason": "as judged when the training began",
        "scale": probe["weight_scale"] if present["width"] else 0.0,  # so a table keeps the rate of the other layers
    }


def _earlier_rates(state: Mapping[str, Any], parameters: _ByName) -> dict[str, float]:
    """Return the rates that a state shows. It has the main rate, and under rule 2 the factor of new layers."""
    (rate, factor), probe = state["rates"], state["probe"]
    if "parameters" not in state:
        return {name: rate * factor if name in probe["new_parameters"] else rate for name in parameters}
    rates = {}
    for name, facts in parameters.items():
        may_have_own_rate = facts["is_table"] or (state["rule"] == 4 and facts["fan_in"])
        if facts["is_trained"] == probe["pretrained"] and not may_have_own_rate:
            rates[name] = rate
    return rates


def _control_for_rule_1(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a step control that has seen no step."""
    return {
        "rows": 0.0,
        "cosine": None,
        "drift": 0.0,
        "earlier": {},
        "lead_share": _FIRST_LEAD_SHARE,
        "decay_factor": 1.0,
        "peak_norm": state["losses"].new_zeros(()),
        "stacks": [],
    }


def upgrade_stack_states(saved: _ByName, present: _ByName) -> dict[str, dict[str, Any]]:
    """Return the saved states of the present stacks, whose names end with the block length of each rotated axis.

    The mean squares of version 0.1.3 lack the floors. With few rows, rules 2 and 3 rotated only a matrix's inputs, so
    its outputs get the present bases.
    """
    states = {}
    for name, own in present.items():
        inputs_only = re.sub(r"\{1: \d+, ", "{", name)
        if name in saved:
            states[name] = saved[name]
        elif inputs_only in saved:
            bases, covariances, floors = saved[inputs_only]["tensors"]
            output_bases, _, output_covariances, _, _ = own["tensors"]
            tensors = [output_bases, bases, output_covariances, covariances, floors]
            states[name] = {**saved[inputs_only], "tensors": tensors}
    return {name: {"has_added_floors": False, **state} for name, state in states.items()}
