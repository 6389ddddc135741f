"""The texts in which `auto` says what it has decided for each layer."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

from structlearn.schedule_free.auto_optimizer import AutoOptimizer
from structlearn.schedule_free.layer_facts import ParameterFacts
from structlearn.schedule_free.model_facts import ModelFacts
from structlearn.schedule_free.rate_rule import (
    DECAY_STEPS,
    batch_factor,
    choose_warmup,
    rows_for_full_rate,
)

MAX_NAMES: Final = 4
_KINDS: Final = ("trained layers", "new layers", "new embeddings")


class Decision(NamedTuple):
    """How a parameter is trained. A frozen one has no rate."""

    name: str
    facts: ParameterFacts
    rate: float = 0.0
    weight_decay: float = 0.0
    step: str = "frozen"

    @property
    def kind(self) -> str:
        """The line of the summary in which it counts."""
        if not self.rate:
            return "frozen"
        if self.facts.is_trained:
            return "trained layers"
        return "new embeddings" if self.facts.is_table else "new layers"


def list_decisions(model: ModelFacts, optimizer: AutoOptimizer) -> list[Decision]:
    """Return how each parameter is trained at present."""
    groups = {parameter: group for group in optimizer.param_groups for parameter in group["params"]}
    decisions = []
    for name, parameter, facts in model.named_parameters():
        if parameter in groups and parameter.requires_grad:
            rate = optimizer.scale * optimizer.factors.get(parameter, 1.0)
            decay = optimizer.decay_of(parameter, groups[parameter])
            decay += optimizer.row_decay_of(parameter, groups[parameter])
            decisions.append(Decision(name, facts, rate, decay, optimizer.describe_step(parameter)))
        else:
            step = "not in the optimizer" if parameter.requires_grad else "frozen"
            decisions.append(Decision(name, facts, step=step))
    return decisions


def summarize(decisions: Sequence[Decision]) -> str:
    """Return a line for each kind of layer, and one or two about the options."""
    modules = _largest_modules(decisions)
    lines = []
    for kind in _KINDS:
        rates = sorted(decision.rate for decision in decisions if decision.kind == kind)
        if rates:
            span = " to ".join(dict.fromkeys([f"{rates[0]:.2g}", f"{rates[-1]:.2g}"]))
            lines.append(f"learning rate {span} for {kind}: {_list_names(modules[kind])}")
    if not lines:
        return "auto: all layers are frozen"
    text = "auto: chose the " + "\n  and the ".join(lines)
    if modules["trained layers"]:
        text += "\n  If the model was trained only briefly and should still learn fast, give auto(pretrained=False)."
    return text + "\n  To change this, give auto(pretrained=True, False or [module names]) or auto(lr_scale=...)."


def _largest_modules(decisions: Sequence[Decision]) -> defaultdict[str, list[str]]:
    """Return, for each kind, the largest modules whose parameters are all of that kind."""
    kinds_within = defaultdict(set)
    for decision in decisions:
        for module in _path_to(decision.name):
            kinds_within[module].add(decision.kind)
    modules = defaultdict(list)
    for decision in decisions:
        modules[decision.kind].append(next(name for name in _path_to(decision.name) if len(kinds_within[name]) == 1))
    return modules


def _path_to(name: str) -> list[str]:
    parts = name.split(".")
    return [".".join(parts[:depth]) for depth in range(len(parts) + 1)]


def _list_names(names: list[str]) -> str:
    names = list(dict.fromkeys(names))
    if names == [""]:
        return "the whole model"
    if len(names) > MAX_NAMES:
        return f"{names[0]}, {names[1]}, ..., {names[-1]} ({len(names)} modules)"
    return ", ".join(names)


def describe_details(model: ModelFacts, optimizer: AutoOptimizer) -> list[str]:
    """Return the lines with the settings that all layers share, and a table of the parameters."""
    rows = f"{optimizer.rows:.0f} rows in a step" if optimizer.rows else "the rows of the first step"
    return [
        f"The rates rise over the first {choose_warmup(model)} steps, and fall with sqrt(1 + step / {DECAY_STEPS}).",
        f"Schedule-Free's beta is {1 - optimizer.lead_share:.3g}.",
        f"The matrix steps are chosen for {rows}.",
        *_describe_batch_factor(model),
        "A parameter group with a fraction of the highest `lr` gets that fraction of its rates.",
        "",
        *_describe_layers(list_decisions(model, optimizer)),
    ]


def _describe_batch_factor(model: ModelFacts) -> list[str]:
    if not rows_for_full_rate(model):
        return []
    text = f"The full rates need a gradient from {rows_for_full_rate(model)} rows."
    if model.has_counted_rows:
        text += f" It has {model.rows:.0f}, so the batch factor is {batch_factor(model):.2g}."
    return [text]


def _describe_layers(decisions: Sequence[Decision]) -> list[str]:
    """Return the lines of a table with a row for each parameter."""
    rows = [("parameter", "layer", "rate", "weight decay", "step", "reason")]
    for name, facts, rate, decay, step in decisions:
        rows.append((name, "trained" if facts.is_trained else "new", f"{rate:.2g}", f"{decay:.2g}", step, facts.reason))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
