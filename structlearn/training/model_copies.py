"""The user's copies of a model, such as an AveragedModel or a teacher, which are pruned together with it."""

from collections.abc import Callable, Mapping

from torch import Tensor, nn

from structlearn.structure import Cut
from structlearn.structure.surgery import cut_copy, find_model_copy
from structlearn.torch_utils.model_traits import model_traits


class ModelCopies:
    """Copies of a model from which the same units and Alrao heads are removed as from the model."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._copies: list[nn.Module] = []
        self.followers: list[Callable[[Cut, Mapping[str, Tensor]], None]] = []
        """Functions that prune further copies."""

    def add(self, holder: nn.Module) -> None:
        """Register a copy, or a wrapper around one. Raise ValueError if its shapes differ from the model's."""
        parameters = dict(self._model.named_parameters())
        inner = find_model_copy(holder, parameters)
        for name, parameter in inner.named_parameters():
            if parameter.shape != parameters[name].shape:
                raise ValueError(
                    f"the copy's {name} has the shape {tuple(parameter.shape)}, the model's "
                    f"{tuple(parameters[name].shape)}; add a copy right after it is made, before the next cut"
                )
        if inner not in self._copies:
            self._copies.append(inner)

    def follow(self, cut: Cut, shifts: Mapping[str, Tensor]) -> None:
        """Remove from each copy the units that were pruned from the model."""
        for copy in self._copies:
            cut_copy(copy, cut, shifts)
        for follow in self.followers:
            follow(cut, shifts)

    def keep(self, head: int) -> None:
        """Remove all of Alrao's heads but one from each copy."""
        for copy in self._copies:
            model_traits(copy).keep_head(head)
