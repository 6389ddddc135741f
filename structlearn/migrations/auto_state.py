"""The state of `auto`: that of its optimizer, of its step hook, and of each stack of matrices in it.

Versions up to 0.7.0 had four rules for the rates. A training of any of them continues under today's rule.

- Rule 1 took the steps of `ScheduleFreeAdamW`, and has no state of the step control.
- Rules 1 and 2 judged the model as a whole, and have only a *probe* of it.
- Rules 3 and 4 have the facts of each parameter. Under rule 3, all new layers had one rate.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

_FactsByName = Mapping[str, Mapping[str, Any]]
_PROBE_RATE: Final = 0.2
"""A linear probe stored this over the root of 1 plus the squared norm of its inputs."""
_FIRST_LEAD_SHARE: Final = 0.2


def upgrade_optimizer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return the optimizer's state with the beta that its leads have. The weights and their average stay as they are.

    Rule 1 had no default weight decay. Its squared gradients are not in units of the peak norm, so they start again.
    """
    if "lead_share" in state["param_groups"][0]:
        return state
    groups = [{**group, "default_decay": 0.0, "lead_share": 1 - group["betas"][0]} for group in state["param_groups"]]
    states = {
        index: {**entries, **{key: entries[key].clone().zero_() for key in entries.keys() & {"step", "exp_avg_sq"}}}
        for index, entries in state["state"].items()
    }
    return {**state, "param_groups": groups, "state": states}


def upgrade_hook_state(
    state: dict[str, Any], present: _FactsByName, lr_scale: float
) -> tuple[dict[str, Any], dict[str, float]]:
    """Return the hook's state in today's form, and the rates that its parameters had, where an earlier rule shows them.

    Args:
        state: The saved state. Only today's has the entry "facts".
        present: The facts of each parameter in the model that loads it. Their shapes fill in what is not stored.
        lr_scale: The option of the hook that loads it, for a state that does not store it.
    """
    if "facts" in state:
        return state, {}
    facts = _upgrade_facts(state, present)
    control = {**(state.get("control") or _control_for_rule_1(state)), "repeated_warmup": None}
    upgraded = {"rank_factor": {}, "lr_scale": lr_scale, **state, "facts": facts, "control": control, "scale": None}
    if not state.get("control"):
        upgraded["health"] = {**state["health"], "usual_norm": 0.0}  # it could be far below an ordinary norm
        if state["pending"] is not None:  # the norm and the first losses, in place of two norms and a cosine
            norm = float(state["pending"][0])
            upgraded["pending"] = state["pending"].new_tensor([norm, norm, math.nan])
    return upgraded, _earlier_rates(state, facts["parameters"])


def _upgrade_facts(state: Mapping[str, Any], present: _FactsByName) -> dict[str, Any]:
    probe, control = state["probe"], state.get("control") or {}
    if "parameters" in state:  # the first of these lack `fan_in` and `is_kernel`
        parameters = {
            name: {**present.get(name, {}), "may_be_table": False, **facts}  # a matrix keeps the bases that it has
            for name, facts in state["parameters"].items()
        }
    else:
        parameters = {name: _facts_from_probe(name, facts, probe) for name, facts in present.items()}
    rows, probe_rate = state.get("rows", control.get("rows", 0.0)), state.get("linear_probe_rate")
    return {
        "parameters": parameters,
        "batch_norms": probe["batch_norms"],
        "has_opponent": probe.get("has_opponent", False),
        "rows": rows,
        "has_counted_rows": bool(rows) and not control.get("rows_assumed"),
        "probe_squared_norm": (_PROBE_RATE / probe_rate) ** 2 - 1 if probe_rate else None,
    }


def _facts_from_probe(name: str, present: Mapping[str, Any], probe: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter's facts at the start of its training. Judging its present values would call it trained."""
    return {
        **present,
        "is_trained": probe["pretrained"] and name not in probe["new_parameters"],
        "reason": "as judged when the training began",
        "scale": probe["weight_scale"] if present["width"] else 0.0,  # so a table keeps the rate of the other layers
    }


def _earlier_rates(state: Mapping[str, Any], parameters: _FactsByName) -> dict[str, float]:
    """Return the rates that a state shows. It has the main rate, and under rules 1 and 2 the factor of new layers."""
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


def upgrade_stack_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of a stack. The mean squares of version 0.1.3 lack the floors."""
    return {"has_added_floors": False, **state}
