"""Recurrent networks for text."""

from typing import cast

from torch import Tensor, nn

from structlearn.arguments.checks import check_choice, check_count
from structlearn.models.base import Net, scale_width
from structlearn.models.input_shapes import check_shape

State = tuple[Tensor, Tensor]
"""Hidden state and cells of a layer, each (1, batch, cells)."""


class Recurrent(nn.Module):
    """One LSTM layer: (batch, T, inputs) to (batch, T, cells); starts from zero at each call, unless `before` is set.

    Each layer is a module of its own, not a part of one `nn.LSTM`, so that pruning can give each its own number of
    cells.
    """

    carries: bool = False
    """Whether samples follow each other in a text, so that the state should be carried from call to call."""
    before: State | tuple[()] | None = None
    """The state to start from; empty: zeros. If it is not None, a call keeps its last state in `after`."""
    after: State | None = None

    def __init__(self, inputs: int, cells: int) -> None:
        super().__init__()
        self.lstm = nn.LSTM(inputs, cells, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        """Return the hidden state after each token."""
        y: Tensor
        if self.before is None:
            y, _ = self.lstm(x)
        else:
            y, (h, c) = self.lstm(x, self.before or None)
            self.after = h.detach(), c.detach()
        return cast("Tensor", y)


def lstm(
    input_shape: tuple[int, ...],
    outputs: int,
    *,
    width: float = 1.0,
    activation: str = "tanh",
    dropout: float = 0.2,
    hidden: int = 100,
    embedding: int = 100,
    layers: int = 2,
) -> Net:
    """A language model: int64 tokens (batch, T) to scores of the next token (batch, T, outputs).

    The output at t depends on the tokens up to t only. The defaults are the network for characters of Wolinski 2020,
    section 2.5.2; with its 50 symbols it has 171,650 parameters (table 2.2: 0.172M). All parameters start as torch
    draws them: embedding N(0, 1), the rest uniform +-1/sqrt(cells).

    Args:
        input_shape: (T,), the length of a sequence; any length can be given later.
        outputs: Size of the vocabulary.
        width: Factor on `hidden` and `embedding`.
        activation: "tanh" only: the cell is torch's.
        dropout: Rate of the dropout before the output layer; there is none between layers.
        hidden: Cells of each layer.
        embedding: Size of the vector that stands for a token.
        layers: Number of LSTM layers.
    """
    check_shape("lstm", input_shape, ("time",))
    check_choice("activation of the lstm's cells", activation, ("tanh",))
    cells, inputs = scale_width(hidden, width), scale_width(embedding, width)
    chain: list[nn.Module] = [nn.Embedding(check_count("outputs", outputs), inputs)]
    for _ in range(check_count("layers", layers)):
        chain.append(Recurrent(inputs, cells))
        inputs = cells
    return Net(nn.Sequential(*chain), cells, outputs, dropout=dropout)
