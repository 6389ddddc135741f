"""The two networks of study.yaml, and how far their weights move."""

from itertools import pairwise

from torch import Tensor, nn

import structlearn

_watched: dict[str, tuple[Tensor, Tensor]] = {}
"""The present and the initial weights of two layers. A metric does not get the model, so a callback fills this."""


def mlp(outputs: int) -> nn.Module:
    """Return two hidden layers with BatchNorm, for gray images of 28 x 28 pixels."""
    layers: list[nn.Module] = [nn.Flatten()]
    for inputs, width in pairwise((784, 100, 100)):
        layers += [nn.Linear(inputs, width, bias=False), nn.BatchNorm1d(width), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(100, outputs))


def cnn(outputs: int) -> nn.Module:
    """Return five convolutions with BatchNorm, which see color images at half their size."""
    layers: list[nn.Module] = [nn.AvgPool2d(2)]
    for index, (inputs, width) in enumerate(pairwise((3, 16, 32, 32, 64, 64))):
        layers += [nn.Conv2d(inputs, width, 3, padding=1, bias=False), nn.BatchNorm2d(width), nn.ReLU()]
        if index in {0, 2}:
            layers.append(nn.MaxPool2d(2))
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, outputs))


class KeepStart(structlearn.Callback):
    """Keep the initial weights of the first and the last hidden layer."""

    def __init__(self) -> None:
        self._starts: dict[str, Tensor] = {}

    def on_train_start(self, context: structlearn.CallbackContext) -> None:
        """Show the layers to `moved`."""
        first, *_, last, _output = (each for each in context.model.parameters() if each.dim() > 1)
        for name, weight in (("moved_first", first), ("moved_last", last)):
            _watched[name] = weight, self._starts.setdefault(name, weight.detach().clone()).to(weight.device)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the initial weights, which a resumed run no longer has."""
        return self._starts

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """Restore the initial weights."""
        self._starts = state


def moved(_outputs: Tensor, _targets: Tensor) -> dict[str, float]:
    """Return |w - w0| / |w0| of the layers that `KeepStart` watches."""
    return {name: float((now.detach() - start).norm() / start.norm()) for name, (now, start) in _watched.items()}
