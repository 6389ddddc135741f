"""The arguments of a torch optimizer in place of a model: parameters or their groups, and options such as `lr`."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from structlearn.arguments.auto_declarations import DECLARED_OPTIONS
from structlearn.arguments.checks import check_positive
from structlearn.inspection.is_pretrained import is_constant
from structlearn.torch_utils.shards import is_sharded

Group = dict[str, Any]

AUTO_OPTIONS: Final = ("weight_decay", *DECLARED_OPTIONS)
"""The keywords that are passed on to `methods.auto`."""
REPLACED_OPTIONS: Final = (
    *("lr", "betas", "eps", "amsgrad", "momentum", "dampening", "nesterov", "alpha", "centered"),
    *("foreach", "fused"),
)
"""The options of Adam, SGD and RMSprop for which `auto` has choices of its own."""


class BareParameters(nn.Module):
    """Stands in for a model of which only the parameters are known. Its mode is that of the optimizer.

    Each parameter is a layer, named by its position: `0.weight` for a matrix or kernel, and otherwise `1.bias`.
    """

    def __init__(self, groups: Sequence[Group]) -> None:
        super().__init__()
        parameters = [parameter for group in groups for parameter in group["params"]]
        # A vector counts as trained if its neighbor does. Those in a group without matrices have lost theirs, and must
        # not follow the last matrix, which may be a new head. So they come first, unless they have initial values.
        apart: set[Tensor] = set()
        for group in groups:
            if all(parameter.dim() < 2 for parameter in group["params"]):
                apart.update(filter(_has_varied_values, group["params"]))
        for position, parameter in sorted(enumerate(parameters), key=lambda pair: pair[1] not in apart):
            self._add_layer(position, parameter)

    def extend(self, parameters: Iterable[Tensor]) -> None:
        """Add those of the parameters that are new."""
        known: set[Tensor] = set(self.parameters())
        for parameter in parameters:
            if parameter not in known:
                self._add_layer(len(self._modules), parameter)

    def _add_layer(self, position: int, parameter: Any) -> None:
        layer = nn.Module()
        # An optimizer takes any leaf tensor, and register_parameter does not.
        layer._parameters["weight" if parameter.dim() > 1 else "bias"] = parameter  # noqa: SLF001
        self.add_module(str(position), layer)


def _has_varied_values(vector: Tensor) -> bool:
    return vector.is_floating_point() and vector.numel() > 1 and not is_constant(vector)


def as_groups(members: Sequence[Any]) -> list[Group]:
    """Return new parameter groups for tensors, pairs of a name and a tensor, or groups of either."""
    given = members if all(isinstance(member, dict) for member in members) else [{"params": members}]
    groups = [{**group, "params": _as_tensors(group["params"])} for group in given]
    if not any(group["params"] for group in groups):
        raise ValueError("structlearn.optimizer got an empty parameter list; give the model, or model.parameters()")
    return groups


def _as_tensors(given: Any) -> list[Tensor]:
    if isinstance(given, set):
        raise TypeError("the order of a set of parameters changes between runs; give a list")
    members = [given] if isinstance(given, Tensor) else given
    tensors = [member[-1] if isinstance(member, tuple) and isinstance(member[0], str) else member for member in members]
    for tensor in tensors:
        if not isinstance(tensor, Tensor):
            raise TypeError(f"a parameter must be a tensor, got a {type(tensor).__name__}; give model.parameters()")
        if is_lazy(tensor) or is_sharded(tensor):
            raise ValueError("lazy and sharded parameters need their model; write structlearn.optimizer(model)")
    return tensors


def remove_replaced_options(groups: Sequence[Group], options: Mapping[str, Any]) -> list[str]:
    """Take the options that `auto` replaces out of the groups, and return all of these as `name=value`.

    Only an `lr` of 0 remains, and freezes its group. Their ratios would lower the rate of trained layers a second time.
    """
    sources = [options, *groups]
    replaced = [f"{name}={source[name]}" for source in sources for name in REPLACED_OPTIONS if name in source]
    rates = [group.get("lr", options.get("lr")) for group in groups]
    for group, rate in zip(groups, rates, strict=True):
        for name in REPLACED_OPTIONS:
            group.pop(name, None)
        if rate is not None:
            check_positive("lr", float(rate), zero=True)
            group["lr"] = 1.0 if rate else 0.0
    return list(dict.fromkeys(replaced))


def trained_groups(groups: Sequence[Group], exempt: Iterable[Tensor]) -> list[Group]:
    """Return the groups for the optimizer, with the parameters that are `exempt` from weight decay in further ones.

    A single group loses its frozen parameters, which join it when they are unfrozen.
    """
    undecayed, result = set(exempt), []
    for group in groups:
        for name in ("maximize", "capturable", "differentiable"):
            if group.get(name):
                raise TypeError(f"structlearn.optimizer does not support {name}; remove it from the parameter group")
        members = group["params"]
        if len(groups) == 1:
            members = [member for member in members if member.requires_grad] or members
        result.append({**group, "params": [member for member in members if member not in undecayed]})
        if not undecayed.isdisjoint(members):
            apart = [member for member in members if member in undecayed]
            result.append({**group, "params": apart, "weight_decay": 0.0})
    return result
