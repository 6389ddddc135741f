"""What each rule of `auto` lacks, and which one a stored state has. This module needs no torch."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final

from structlearn.arguments.auto_declarations import Declarations

PLAIN_RULE: Final = 1
"""The rule that takes the steps of `ScheduleFreeAdamW`, and so the rule for an optimizer of that class."""
OLD_RULES: Final = {
    1: "structlearn._compat.auto.by_loss:LossRule",
    2: "structlearn._compat.auto.by_model:ModelRule",
    3: "structlearn._compat.auto.by_layer:LayerRule",
}
"""The subclass of `Rule` for each old number. It is loaded by name when an option or a stored state asks for it."""
MIN_OUTPUT_ROWS: Final = 512
"""Rules 2 and 3 rotate a matrix's outputs only from so many rows in a step."""


def unsupported_options(rule: int, options: object) -> list[str]:
    """Return the names of the user's declarations that a rule cannot follow."""
    return [
        option.name
        for option in fields(Declarations)
        if rule < option.metadata["first_rule"] and getattr(options, option.name) != option.default
    ]


def has_special_steps(rule: int) -> bool:
    """Return whether a rule has steps of their own for 16-bit weights and for sparse gradients."""
    return rule >= 3


def may_rotate_outputs(rule: int, rows: float) -> bool:
    """Return whether a rule rotates a matrix's outputs as well as its inputs, with so many rows in a step."""
    return rule >= 4 or rows >= MIN_OUTPUT_ROWS


def upgrade_optimizer(attributes: dict[str, Any]) -> None:
    """Complete the attributes of an optimizer that was unpickled or has loaded a state. Its groups show only rule 1."""
    attributes.setdefault("decayed_tables", set())
    attributes.setdefault("rank_factor", 1.0)
    is_plain = "lead_share" not in attributes["param_groups"][0]
    attributes["rule"] = PLAIN_RULE if is_plain else max(attributes.get("rule", 2), 2)


def upgrade_stack(entries: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the state or the pickled attributes of a `MatrixStack`. The mean squares of 0.1.3 lack the floors."""
    renamed = {"_eps": "eps", "_floors": "floors"}
    return {"has_added_floors": False} | {renamed.get(name, name): value for name, value in entries.items()}


def rule_of_state(hook_state: Mapping[str, Any], optimizer_rule: int) -> int:
    """Return the rule of a saved training, whose optimizer has been loaded. Rule 2 does not store its number."""
    return PLAIN_RULE if optimizer_rule == PLAIN_RULE else int(hook_state.get("rule", 2))
