"""Divide a model's parameters among the groups and optimizers that the section ``optimizer`` asks for."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from structlearn.hpc.config.sections.optimizer import OptimizerConfig, ParamGroup, group_optimizer
from structlearn.hpc.methods.optim.name_patterns import check_patterns_match, matches_any, names_by_parameter
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.inspection.weight_decay import no_decay_parameters
from structlearn.torch_utils.weight_count import count_weights


class UserParameters:
    """The names and depths of a model's parameters, noted before methods wrap its layers and add parameters."""

    def __init__(self, model: nn.Module) -> None:
        self._names, self._above = names_by_parameter(model), layers_above(model)

    def add_on_top(self, names: dict[nn.Parameter, str]) -> None:
        """Note parameters that come after the model's last layer: those of a loss."""
        self._names |= {parameter: [name] for parameter, name in names.items()}
        self._above |= dict.fromkeys(names, 0)

    def names(self, model: nn.Module) -> dict[nn.Parameter, list[str]]:
        """Return the names of the model's current parameters: the user's, or those that a method has given."""
        return {each: self._names.get(each, names) for each, names in names_by_parameter(model).items()}

    def layers_above(self, model: nn.Module) -> dict[nn.Parameter, int]:
        """Return the number of layers above each current parameter. An added one is in the layer of the one before."""
        by_name = {self._names[each][0]: above for each, above in self._above.items()}
        found, above = {}, max(by_name.values(), default=0)
        for each, names in self.names(model).items():
            found[each] = above = by_name.get(names[0], above)
        return found


@dataclass
class Group:
    """Parameters that an optimizer treats alike.

    Attributes:
        key: the configuration key that they come from.
        options: the options that differ from the optimizer's.
        decays: whether weight decay acts on them.
        lr_factor: the factor of ``layer_decay``.
        parameters: the parameters, by name.
    """

    key: str
    options: dict[str, Any]
    decays: bool
    lr_factor: float
    parameters: dict[str, nn.Parameter] = field(default_factory=dict)


@dataclass
class OptimizerPart:
    """One of a run's optimizers, before it is built: its configuration key, its section, and its groups."""

    key: str
    section: OptimizerConfig
    groups: list[Group] = field(default_factory=list)


def divide_parameters(config: OptimizerConfig, model: nn.Module, user: UserParameters) -> list[OptimizerPart]:
    """Return the optimizers that have parameters to train.

    The first group holds the topmost parameters that no entry of ``groups`` takes, so that its learning rate is the
    one to report.

    Raises:
        ConfigError: an entry of ``groups`` matches no parameter.
    """
    names = user.names(model)
    for number, entry in enumerate(config.groups):
        _check_entry_matches(_entry_key(number), entry, names)
    above = user.layers_above(model) if config.layer_decay else {}
    exempt = set(no_decay_parameters(model, "weights"))
    groups: dict[tuple[int, int, bool], Group] = {}
    for parameter in (each for each in names if each.requires_grad):
        number = next((n for n, each in enumerate(config.groups) if _selects(each, parameter, names[parameter])), -1)
        entry = config.groups[number] if number >= 0 else ParamGroup()
        decays = (entry.decay or config.decay) == "all" or parameter not in exempt
        if (position := (number, above.get(parameter, 0), not decays)) not in groups:
            options = {} if entry.name else entry.optimizer_options()
            groups[position] = Group(_entry_key(number), options, decays, (config.layer_decay or 1) ** position[1])
        groups[position].parameters[names[parameter][0]] = parameter
    parts = {-1: OptimizerPart("optimizer", config)} | {
        number: OptimizerPart(_entry_key(number), group_optimizer(config, entry))
        for number, entry in enumerate(config.groups)
        if entry.name
    }
    for position in sorted(groups):
        parts.get(position[0], parts[-1]).groups.append(groups[position])
    return [part for part in parts.values() if part.groups]


def describe_groups(config: OptimizerConfig, parts: list[OptimizerPart]) -> Iterator[str]:
    """Yield a line for each entry of ``groups``, and one for ``layer_decay``."""
    groups = [group for part in parts for group in part.groups]
    for number, entry in enumerate(config.groups):
        key = _entry_key(number)
        taken = [each for group in groups if group.key == key for each in group.parameters.values()]
        selection = ", ".join(entry.patterns) + ("" if entry.ndim is None else f" with ndim {entry.ndim}")
        options = [*filter(None, [entry.name]), *(f"{name} {each}" for name, each in entry.optimizer_options().items())]
        if taken:
            size = f"{count_weights(taken):,} parameters in {format_count(len(taken), 'tensor')}"
            yield f"{key}: {selection} ({size}): {', '.join(options) or 'the options of the section'}"
        else:
            yield f"{key}: has no effect, because all of {selection} is frozen or in an earlier group"
    if config.layer_decay:
        factors = {group.lr_factor for group in groups}
        yield (
            f"optimizer.layer_decay: {format_count(len(factors), 'learning rate factor')}, "
            f"from {max(factors):.3g} at the top to {min(factors):.3g} in the lowest layer that is trained"
        )


def _entry_key(number: int) -> str:
    return f"optimizer.groups.{number}" if number >= 0 else "optimizer"


def _selects(entry: ParamGroup, parameter: nn.Parameter, names: list[str]) -> bool:
    return entry.ndim in {None, parameter.dim()} and matches_any(names, entry.patterns)


def _check_entry_matches(key: str, entry: ParamGroup, names: dict[nn.Parameter, list[str]]) -> None:
    check_patterns_match(f"{key}.match", entry.patterns, [name for each in names.values() for name in each])
    ndims = sorted({parameter.dim() for parameter, each in names.items() if matches_any(each, entry.patterns)})
    if entry.ndim not in {None, *ndims}:
        raise ConfigError(
            f"{key}.ndim: got {entry.ndim}, but the parameters that match {', '.join(entry.patterns)} have "
            f"{' or '.join(map(str, ndims))} dimensions; give one of these, or another match"
        )


def layers_above(model: nn.Module) -> dict[nn.Parameter, int]:
    """Return, for each parameter, the number of layers between its own and the model's output.

    Each repeated block is a layer. All that precedes the first block (embeddings, a stem) is one more, and so is all
    that follows the last (the final normalization, the head). What lies between two blocks belongs to the earlier one.
    In a model without such blocks, each module with a weight matrix or filters begins a layer. The order is that in
    which the modules were registered. This is how BEiT (Bao 2022) numbers layers for layer-wise learning rate decay.
    """
    blocks = _find_blocks(model)
    layers = blocks or [each for each in model.modules() if any(p.dim() > 1 for p in each.parameters(recurse=False))]
    numbers: dict[nn.Parameter, int] = {}
    for number, layer in enumerate(layers, 1):
        for parameter in layer.parameters(recurse=bool(blocks)):
            numbers.setdefault(parameter, number)
    depths, depth = {}, 0
    for parameter in model.parameters():
        is_head = bool(blocks) and depth >= len(blocks) and parameter not in numbers
        depths[parameter] = depth = len(blocks) + 1 if is_head else numbers.get(parameter, depth)
    top = max(depths.values(), default=0)
    return {parameter: top - depth for parameter, depth in depths.items()}


def _find_blocks(model: nn.Module) -> list[nn.Module]:
    """Return the outermost repeated blocks, or the blocks within them if they are stages of different widths."""
    outer = _repeated_modules(model)
    inner = [_repeated_modules(each) for each in outer]
    shapes = {tuple(parameter.shape for parameter in each.parameters()) for each in outer}
    are_stages = len(shapes) > 1 and sum(map(bool, inner)) > len(outer) / 2
    if not are_stages:
        return outer
    return [block for stage, blocks in zip(outer, inner, strict=True) for block in blocks or [stage]]


def _repeated_modules(model: nn.Module) -> list[nn.Module]:
    """Return the outermost numbered modules that are in a ModuleList, or whose class occurs more than once."""
    found = dict(_numbered_modules(model))
    counts = Counter(map(type, found))
    return [each for each, listed in found.items() if listed or counts[type(each)] > 1]


def _numbered_modules(parent: nn.Module) -> Iterator[tuple[nn.Module, bool]]:
    """Yield the outermost modules that consist of layers and are named like ``3`` or ``block3``, without containers.

    Each comes with whether it is in a ModuleList.
    """
    for name, child in parent.named_children():
        has_layers = any(True for each in child.children() for _ in each.parameters())
        if name[-1].isdigit() and has_layers and not isinstance(child, nn.Sequential | nn.ModuleList | nn.ModuleDict):
            yield child, isinstance(parent, nn.ModuleList)
        else:
            yield from _numbered_modules(child)
