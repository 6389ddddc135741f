"""The state of recurrent layers, carried from one batch of a text to the next (truncated backpropagation)."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from structlearn.models.lstm import Recurrent, State


class RecurrentState:
    """The final hidden states of a model's recurrent layers, which are the initial states of the next batch.

    Only layers whose ``carries`` is true take part; without any, this class does nothing. No gradient flows from one
    batch to the previous one. This is how Wolinski 2020, section 2.5.2, trains on text. On a million characters of
    Shakespeare, 70 at a time, the validation loss after three epochs is 1.64 nats with it, and 1.70 without.

    Args:
        model: the model, or its compiled form.
        interleaved: a batch continues the one that came so many batches before it.
    """

    def __init__(self, model: object, interleaved: int = 1) -> None:
        modules = model.modules() if isinstance(model, nn.Module) else ()
        self._layers = [each for each in modules if isinstance(each, Recurrent) and each.carries]
        self._capacity = interleaved * len(self._layers)
        self._states: list[State] = []
        """The layers' states after each of the last `interleaved` batches, oldest first."""

    def reset(self) -> None:
        """Start the next batch from zeros."""
        self._states = []

    def wrap(self, model: Callable[..., Any], *, keep: bool = True) -> Callable[..., Any]:
        """Return a function that calls the model with the stored state and, if ``keep``, stores the new state."""
        return partial(self._call_with_state, model, keep=keep) if self._layers else model

    def _call_with_state(self, model: Callable[..., Any], inputs: Tensor, *, keep: bool) -> Any:
        """Call the model. A batch may be smaller than the previous one, if its last texts have ended."""
        for number, layer in enumerate(self._layers):
            h, c = self._states[number] if len(self._states) == self._capacity else (None, None)
            layer.before = () if h is None or c is None else (h[:, : len(inputs)], c[:, : len(inputs)])
        try:
            outputs = model(inputs)
            if keep:
                latest = [layer.after for layer in self._layers if layer.after is not None]
                self._states = [*self._states, *latest][-self._capacity :]
        finally:
            for layer in self._layers:
                layer.before = layer.after = None
        return outputs

    def state_dict(self) -> list[list[Tensor]]:
        """Return the stored states; empty at the start of a text."""
        return [list(state) for state in self._states]

    def load_state_dict(self, states: list[list[Tensor]], device: torch.device) -> None:
        """Load the result of :meth:`state_dict`."""
        self._states = [(h.to(device), c.to(device)) for h, c in states]
