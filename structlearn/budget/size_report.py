"""Texts for the user: which layers pruning leaves whole and why, and the widths that it has left of the others."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from structlearn.budget.cost_model import Term
from structlearn.structure import Structure
from structlearn.structure.channel_tracing import OUTPUT_REASON
from structlearn.structure.unreached.protection import MAX_LISTED, listed
from structlearn.torch_utils.model_traits import user_layer_name

MAX_REASONS: Final = 3
NOTABLE_SHARE: Final = 0.05
"""Smaller parts are not named, unless a cut of them has failed."""
MAX_ROWS: Final = 12
MAX_WIDTHS_IN_ROW: Final = 12


def unpruned_lines(structure: Structure, terms: Sequence[Term], constant: float, counted: str) -> list[str]:
    """Return a line for each of the reasons that keep the most of a model whole.

    Args:
        structure: The structure of the uncut model.
        terms: The cost of its tensors.
        constant: The cost that belongs to no tensor.
        counted: The name of that cost, such as "FLOPs".
    """
    total = constant + sum(term.cost for term in terms)
    shares: dict[str, float] = defaultdict(float)
    for term in terms:
        shares[_layer_of(term.tensor)] += term.cost / total
    parts = [(sum(shares[name] for name in names), why, names) for why, names in _unpruned_layers(structure).items()]
    lines = []
    for share, why, names in sorted(parts, reverse=True):
        # An embedding has no FLOPs, but may hold the width of all that follows.
        if (
            share >= NOTABLE_SHARE
            or (not share and why != OUTPUT_REASON)
            or not structure.failed.keys().isdisjoint(names)
        ):
            layers = listed(_group_repeated(structure, sorted(names, key=lambda name: -shares[name]), MAX_LISTED))
            lines.append(f"the units of {layers} are not pruned ({100 * share:.0f} % of the {counted}): {why}")
    if len(lines) > MAX_REASONS:
        lines[MAX_REASONS:] = [f"smaller parts are not pruned for {len(lines) - MAX_REASONS} more reason(s)"]
    return lines


def _unpruned_layers(structure: Structure) -> dict[str, list[str]]:
    """Return the layers whose outputs stay whole, by the reason."""
    reasons: dict[str, str] = {}
    for protection in structure.protections:
        for name in protection.names:
            if name in structure.protected and name in structure.sets:
                layers = [_layer_of(place.tensor) for place in structure.sets[name].places if place.role == "out"]
                reasons |= dict.fromkeys(layers, f"{protection.user} may depend on their number")
    narrowed = {(_layer_of(axis.tensor), axis.role) for axis in structure.axes if (axis.units >= 0).all()}
    for name, reason in structure.reasons.items():
        layer = name.partition("/")[0]
        if reason.text == OUTPUT_REASON:
            if (layer, "in") not in narrowed:  # nobody expects more of an output layer
                reasons[layer] = OUTPUT_REASON
        elif (layer, "out") not in narrowed or name in structure.failed:  # a tied embedding has two axes of outputs
            reasons[layer] = str(reason)
    found = defaultdict(list)
    for layer, why in reasons.items():
        found[why].append(layer)
    return found


def width_lines(structure: Structure, uncut: Mapping[str, int]) -> list[str]:
    """Return a table of the widths before and after pruning. In a deep model, repeated layers share a row."""
    rows, widths = {}, structure.widths
    groups = _group_repeated(structure, uncut, MAX_ROWS)
    largest = sorted(groups, key=lambda label: sum(widths[name] - uncut[name] for name in groups[label]))[:MAX_ROWS]
    for label, names in groups.items():
        if label in largest:
            before, after = [uncut[name] for name in names], [widths[name] for name in names]
            rows[label] = f"{_format_widths(before)} -> {_format_widths(after)}{_unit_name(structure, names)}"
    lines = [f"{label:<{max(map(len, rows))}}  {change}" for label, change in rows.items()]
    others = [name for label, names in groups.items() if label not in rows for name in names]
    if others:
        change = f"{sum(uncut[name] for name in others)} -> {sum(widths[name] for name in others)}"
        lines.append(f"{len(others)} more: {change} units in all")
    removed = [user_layer_name(structure.model, name) for name in structure.blocks_removed_by(structure.plan)]
    if removed:
        lines.append(f"removed blocks: {listed(removed)}")
    return lines


def _format_widths(widths: Sequence[int]) -> str:
    if len(set(widths)) == 1:
        return str(widths[0])
    if len(widths) > MAX_WIDTHS_IN_ROW:
        return f"{min(widths)} to {max(widths)} (mean {sum(widths) / len(widths):.0f})"
    return ", ".join(map(str, widths))


def _unit_name(structure: Structure, names: Sequence[str]) -> str:
    """Return what these sets count, unless it is single channels."""
    sets = [structure.sets[name] for name in names]
    if all(units.is_heads for units in sets):
        return " heads, and the width with them" if sets[0].is_normalized else " heads"
    return " groups" if all(units.is_grouped for units in sets) else ""


def _group_repeated(structure: Structure, names: Iterable[str], most: int) -> dict[str, list[str]]:
    """Group layers under the user's names. While there are over `most`, one more number in these becomes a star."""
    labels = {name: user_layer_name(structure.model, name) for name in names}
    patterns = labels
    while len(set(patterns.values())) > most and re.search(r"\d", "".join(patterns.values())):
        patterns = {name: re.sub(r"\d+", "*", pattern, count=1) for name, pattern in patterns.items()}
    counts, groups = Counter(patterns.values()), defaultdict(list)
    for name, pattern in patterns.items():
        groups[pattern if counts[pattern] > 1 else labels[name]].append(name)
    return groups


def _layer_of(tensor: str) -> str:
    return tensor.rpartition(".")[0] or tensor
