"""The `ema` method: an exponential moving average of the weights."""

from typing import TYPE_CHECKING, Any, Literal

from structlearn.interfaces.weight_average import WeightAverage
from structlearn.methods.method import Method, Setting
from structlearn.methods.options import Fraction, section
from structlearn.migrations.method_states import upgrade_moving_average

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from structlearn.structure import Cut


@section
class EmaOptions:
    """The options of `ema`, which a run's section ``ema`` has, too."""

    decay: Fraction = 0.9999
    """Weight of the old average in each update. After n steps it is at most n / (n + 9), so that the average spans
    about the last tenth of a short training."""


@section
class ema(EmaOptions, Method):
    """An exponential moving average of the weights, which `run.export_model()` returns. It is pruned with the model.

    Parameters and running statistics are averaged in float32 or wider. Constants, such as masks and frozen weights,
    keep their bits. Integer, bool, 8-bit, sparse and non-persistent buffers keep the model's values, and the vectors of
    spectral norm are recomputed. `swa` and all averages over ranks follow the same rules.
    """

    name: Literal["ema"] = "ema"

    key = ""
    averages_weights = True
    last = True  # the average is that of weights after all changes
    can_shard = True

    def act(self, model: "nn.Module", setting: Setting) -> MovingAverage:
        """Return the hook that updates the average after each step."""
        return MovingAverage(model, self.decay)


class MovingAverage(WeightAverage):
    """A moving average of a model's parameters and buffers (see :mod:`structlearn.torch_utils.averaging_rules`).

    Unlike torch's AveragedModel, it holds no second model, and keeps working after the model is pruned.

    Attributes:
        values: The averages by name, in float32 or wider. Those of constant buffers may be NaN: :meth:`finalize` skips
            them, so that a step need not distinguish them from running statistics.
        is_outdated: Whether the user has loaded other weights since the last step. These are then the result.
    """

    def __init__(self, model: "nn.Module", decay: float) -> None:
        from structlearn.torch_utils.averaging_rules import averaged_tensors
        from structlearn.torch_utils.batch_norm_statistics import tracking_batch_norms

        self.model, self._decay, self.steps = model, decay, 0
        self.values = {name: _float32_copy(value) for name, value in averaged_tensors(model).items()}
        self.frozen: list[str] = []
        self.is_outdated = False
        self._norms = tracking_batch_norms(model)
        self._slots: list[tuple[nn.Module, str]] = []

    def after_step(self, optimizer: "Optimizer") -> None:
        """Update the average with the current values."""
        import torch

        from structlearn.torch_utils.shards import local_shard

        if not self._slots:  # a state_dict in every step takes three times as long as this list (ResNet-50)
            split = [name.rpartition(".") for name in self.values]
            self._slots = [(self.model.get_submodule(layer), name) for layer, _, name in split]
        self.steps, self.is_outdated = self.steps + 1, False
        self._note_frozen_norms(self._norms)
        with torch.no_grad():
            current = [getattr(module, name) for module, name in self._slots]
            for index, ((name, average), value) in enumerate(zip(self.values.items(), current, strict=True)):
                if average.shape != value.shape:  # a cache that has grown, say
                    self.values[name] = _float32_copy(value)
                if average.dtype != value.dtype:
                    current[index] = value.to(self.values[name].dtype)
            averages = list(map(local_shard, self.values.values()))
            torch.foreach.lerp_(averages, list(map(local_shard, current)), self._newest_weight())

    def _newest_weight(self) -> float:
        """Return the weight of the last step's values in the average."""
        return 1 - min(self._decay, self.steps / (self.steps + 9))

    def after_shift(self, shifts: "Mapping[str, Tensor]") -> None:
        """Add to the average the shifts that were added to the model's biases."""
        for name, shift in shifts.items():
            self.values[name] += shift

    def restart(self, steps: int) -> None:
        """Reset the average to the model's current values, and count it as `steps` steps old."""
        from structlearn.torch_utils.averaging_rules import averaged_tensors

        self.values = {name: _float32_copy(value) for name, value in averaged_tensors(self.model).items()}
        self.steps, self._slots, self.is_outdated = steps, [], False

    def after_init(self) -> None:
        """Reset the average to the new initial weights."""
        self.restart(0)

    def after_load(self, names: "Collection[str]", *, is_whole: bool) -> None:
        """Let the loaded weights be the result. If the training of a whole model continues, so does its average."""
        if is_whole:
            self.is_outdated = True
            return
        for name in self.values.keys() & set(names):
            self.values[name].copy_(self.model.get_parameter(name).detach())

    def after_restart(self) -> None:
        """Reset the average to the model's current values."""
        self.restart(0)

    def after_cut(self, cut: "Cut") -> None:
        """Prune the average like the model."""
        self.values = {name: cut.carry(name, value) for name, value in self.values.items()}
        self._slots = []

    def finalize(self, model: "nn.Module") -> None:
        """Load the average into the model, or into a copy of it that holds the current values."""
        from structlearn.torch_utils.averaging_rules import load_average

        if not self.is_outdated:
            load_average(model, self.values)

    def state_dict(self) -> dict[str, Any]:
        """Return the average, the number of steps in it, and the frozen BatchNorms."""
        state = {"values": dict(self.values), "steps": self.steps, "frozen": list(self.frozen)}
        return {**state, "is_outdated": True} if self.is_outdated else state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of :meth:`state_dict`."""
        from structlearn.torch_utils.shards import shard_like

        state = upgrade_moving_average(state, self.values, self._names_by_key)
        values = state["values"]
        for name in self.values.keys() & values.keys():
            average = self.values[name]
            saved = shard_like(values[name], average)
            self.values[name] = average.copy_(saved) if average.shape == saved.shape else saved.to(average, copy=True)
        self.steps, self.frozen = int(state["steps"]), list(state["frozen"])
        self.is_outdated = bool(state.get("is_outdated"))

    def _names_by_key(self) -> dict[str, str]:
        """Return the name of each averaged tensor, by its key in the model's `state_dict`."""
        from structlearn.torch_utils.averaging_rules import averaged_tensors

        names = {id(tensor): name for name, tensor in averaged_tensors(self.model).items()}
        tensors = self.model.state_dict(keep_vars=True)
        return {key: names[id(tensor)] for key, tensor in tensors.items() if id(tensor) in names}


def _float32_copy(value: "Tensor") -> "Tensor":
    """Return a copy in float32 or wider: in bfloat16, an average with the decay 0.999 would never move."""
    from structlearn.torch_utils.reductions import accumulation_dtype

    return value.detach().to(accumulation_dtype(value), copy=True).resolve_conj()
