"""Divide a model's parameters among the groups and optimizers that the section ``optimizer`` asks for."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from structlearn.hpc.config.sections.optimizer import OptimizerConfig, ParamGroup, group_optimizer
from structlearn.hpc.methods.optim.layer_depth import layers_above
from structlearn.hpc.methods.optim.name_patterns import check_patterns_match, matches_any, names_by_parameter
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.inspection.weight_decay import no_decay_parameters


class UserParameters:
    """The names and depths of a model's parameters, noted before methods wrap its layers and add parameters."""

    def __init__(self, model: nn.Module) -> None:
        self._names, self._above = names_by_parameter(model), layers_above(model)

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
            size = f"{sum(each.numel() for each in taken):,} parameters in {len(taken)} tensor(s)"
            yield f"{key}: {selection} ({size}): {', '.join(options) or 'the options of the section'}"
        else:
            yield f"{key}: has no effect, because all of {selection} is frozen or in an earlier group"
    if config.layer_decay:
        factors = {group.lr_factor for group in groups}
        yield (
            f"optimizer.layer_decay: {len(factors)} learning rate factor(s), from {max(factors):.3g} at the top to "
            f"{min(factors):.3g} in the lowest layer that is trained"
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
            f"{' or '.join(map(str, ndims))} dimension(s); give one of these, or another match"
        )
