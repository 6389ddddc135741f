"""`CombinedOptimizer`: several optimizers on disjoint parameters, behind the interface of one."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


class CombinedOptimizer(Optimizer):
    """Steps several optimizers as one, such as Muon for hidden matrices and AdamW for all other parameters.

    `param_groups` holds the groups of all parts, so a scheduler scales all learning rates. Step hooks run once a step,
    whatever the parts do with theirs: a subclass that calls `super().step()` runs its own hooks twice.

    Args:
        parts: The optimizers. No parameter is in two of them.
    """

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        self.parts = list(parts)
        super().__init__([group for part in parts for group in part.param_groups], {})
        defaults = [getattr(part, "defaults", {}) for part in parts]
        self.defaults = {key: value for key, value in defaults[0].items() if all(key in other for other in defaults)}
        self.state = _StateOfParts(parts)  # type: ignore[assignment]

    def __getstate__(self) -> dict[str, Any]:
        return {**super().__getstate__(), "parts": self.parts}

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Evaluate the closure once, if there is one, and step each part."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for part in self.parts:
            part.step()
        return loss

    def restructure(self, cut: Any) -> None:
        """Pass a cut of the model on to the parts that prune some of their state themselves."""
        for part in self.parts:
            if hasattr(part, "restructure"):
                part.restructure(cut)

    def state_dict(self) -> dict[str, Any]:
        """Return the state in the form of one optimizer's. `parts` has what belongs to no parameter or group."""
        state, groups, rests, start = dict[int, Any](), [], [], 0
        for part in self.parts:
            saved, indices = self._part_state(part), range(len(_parameters_of(part)))
            state |= {start + key: value for key, value in saved["state"].items() if key in indices}
            groups += [{**each, "params": [start + key for key in each["params"]]} for each in saved["param_groups"]]
            others = {key: value for key, value in saved["state"].items() if key not in indices}
            rests.append({**saved, "state": others, "param_groups": []})
            start += len(indices)
        return {"state": state, "param_groups": groups, "parts": rests}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`. Tensors keep their dtypes."""
        groups, start = iter(state_dict["param_groups"]), 0
        for part, rest in zip(self.parts, state_dict["parts"], strict=True):
            parameters = _parameters_of(part)
            state = {
                key - start: each for key, each in state_dict["state"].items() if 0 <= key - start < len(parameters)
            }
            saved = [next(groups) for _ in part.param_groups]
            renumbered = [{**each, "params": [key - start for key in each["params"]]} for each in saved]
            self._load_part(part, {**rest, "state": rest["state"] | state, "param_groups": renumbered})
            start += len(parameters)
        self.param_groups = [group for part in self.parts for group in part.param_groups]

    def _part_state(self, part: Optimizer) -> dict[str, Any]:
        return part.state_dict()

    def _load_part(self, part: Optimizer, state_dict: dict[str, Any]) -> None:
        with torch.optim.preserve_state_dtype_on_load():
            part.load_state_dict(state_dict)


def optimizer_parts(optimizer: Optimizer) -> list[Optimizer]:
    """Return the parts of a combined optimizer; of any other, itself."""
    return optimizer.parts if isinstance(optimizer, CombinedOptimizer) else [optimizer]


def _parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


class _StateOfParts(Mapping[Tensor, Any]):
    """A view of the state that the parts keep for their parameters."""

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        self._owners = {each: part for part in parts for each in _parameters_of(part)}

    def __getitem__(self, parameter: Tensor) -> Any:
        state = getattr(self._owners[parameter], "state", {})
        if parameter not in state:  # a defaultdict would add it
            raise KeyError(parameter)
        return state[parameter]

    def __iter__(self) -> Iterator[Tensor]:
        return (each for each, part in self._owners.items() if each in getattr(part, "state", {}))

    def __len__(self) -> int:
        return sum(1 for _ in self)
