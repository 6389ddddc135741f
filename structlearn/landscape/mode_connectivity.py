"""Mode connectivity: a low-loss path between two networks, made of two segments with a trained bend (Garipov 2018)."""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from structlearn.arguments.checks import check_count, check_positive
from structlearn.landscape.loss_surface import Batch, Loss, batches_on_device, check_batches
from structlearn.landscape.slices import Slice, Weights, differing_tensors
from structlearn.torch_utils.restore_state import override_attribute, preserve_weights, seed_generators
from structlearn.torch_utils.seeding import make_generator, seed_for
from structlearn.torch_utils.train_eval_modes import set_train_mode

DEFAULT_STEPS: Final = 2000
DEFAULT_LR: Final = 0.01
_MOMENTS: Final = ("exp_avg", "exp_avg_sq")


class Bend:
    """Trains the middle point of a path step by step; :func:`bent_path` runs the whole loop.

    Each step samples a position on the path and lowers a batch's loss there, in training mode, using Adam with a
    learning rate that decays linearly to 0. Entries that are equal in both networks are not trained, such as common
    zeros and frozen layers. Steps leave the first network somewhere on the path.

    Args:
        first: The network at 0. Its module is used to evaluate all points.
        second: The network at 1.
        loss: Returns the mean loss of outputs against targets.
        steps: Total number of steps.
        lr: The initial learning rate.
        seed: Seed for the positions, and for the network's own random numbers.

    Attributes:
        path: The slice whose first coordinate goes from 0 to 1; its second is 0 on the straight line and 1 on the path.
        made: Number of steps so far.

    Raises:
        ValueError: the networks have different architectures, or equal weights.
    """

    def __init__(
        self,
        first: nn.Module,
        second: nn.Module,
        loss: Loss = cross_entropy,
        *,
        steps: int = DEFAULT_STEPS,
        lr: float = DEFAULT_LR,
        seed: int = 0,
    ) -> None:
        self.steps, self._lr, self.made = check_count("steps", steps), check_positive("lr", lr), 0
        self._loss, self._seed = loss, seed
        start, end = differing_tensors([first, second])
        middle = {name: (start[name] + end[name]) / 2 for name in start}
        self.path = Slice(
            first, (start, middle, end), _path_coefficients, [(0.0, 0.0), (1.0, 0.0)], 41, 0.0, rows=(0.0, 1.0)
        )
        self._parameters = {name: each for name, each in first.named_parameters() if name in middle}
        self._middle = {name: middle[name] for name in self._parameters}
        self._free = {name: start[name] != end[name] for name in self._parameters}
        self._adam = torch.optim.Adam(self._middle.values(), lr)
        for values in self._middle.values():
            self._adam.state[values] = {
                "step": torch.zeros((), device="cpu"),
                **{key: torch.zeros_like(values) for key in _MOMENTS},
            }

    def step(self, inputs: Tensor, targets: Tensor) -> float:
        """Make the next step, and return the batch's loss before it.

        Raises:
            ValueError: the loss is not finite.
        """
        network, position = self.path.network, make_generator(self._seed, "landscape", 1, self.made).random()
        self.path.move(position, 1.0)
        set_train_mode(network, self.path.keep_eval)
        seed_generators(network, seed_for(self._seed, "landscape", 2, self.made))
        with torch.enable_grad(), ExitStack() as stack:
            for each in self._parameters.values():
                if not each.requires_grad:
                    stack.enter_context(override_attribute(each, "requires_grad", value=True))
            loss = self._loss(network(inputs), targets)
            gradients = torch.autograd.grad(loss, list(self._parameters.values()), materialize_grads=True)
        if not loss.isfinite():
            raise ValueError(
                f"the loss on the path is not finite in step {self.made + 1}; take a smaller learning rate"
            )
        share = _path_coefficients(position, 1.0)[1]
        for (name, values), gradient in zip(self._middle.items(), gradients, strict=True):
            values.grad = gradient.to_dense() * self._free[name] * share
        self._adam.param_groups[0]["lr"] = self._lr * (1 - self.made / self.steps)
        self._adam.step()
        self._adam.zero_grad()
        self.made += 1
        return loss.item()

    def state_dict(self) -> Weights:
        """Return references to the tensors needed to resume. After the last step, Adam's state is left out."""
        state = {"made": torch.tensor(self.made, device="cpu")} | {
            f"middle.{name}": each for name, each in self._middle.items()
        }
        if self.made < self.steps:
            for name, values in self._middle.items():
                state |= {f"{key}.{name}": each for key, each in self._adam.state[values].items()}
        return state

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Resume from a result of :meth:`state_dict`."""
        self.made = int(state["made"])
        for name, values in self.state_dict().items():
            values.copy_(state[name])


def _path_coefficients(position: float, bent: float) -> tuple[float, float, float]:
    """Return the factors of start, middle point and end; `bent` is 0 on the straight line, and 1 on the path."""
    middle = bent * (1 - abs(2 * position - 1))
    return 1 - position - middle / 2, middle, position - middle / 2


def bent_path(
    first: nn.Module,
    second: nn.Module,
    batches: Iterable[Batch],
    loss: Loss = cross_entropy,
    *,
    steps: int = DEFAULT_STEPS,
    lr: float = DEFAULT_LR,
    seed: int = 0,
) -> Slice:
    """Train a path between two networks, and return it beside the straight line. Both networks are left as they were.

    A surface of it has `loss[:, 0]` on the straight line, and `loss[:, 1]` on the path. Batches are read again whenever
    they end, as a list or a `DataLoader` can be; other arguments and errors are those of :class:`Bend`.
    """
    bend = Bend(first, second, loss, steps=steps, lr=lr, seed=seed)
    with preserve_weights(first):
        while (before := bend.made) < steps:
            for batch in batches:
                bend.step(*next(batches_on_device(check_batches([batch]), first)))
                if bend.made == steps:
                    break
            if bend.made == before:
                raise ValueError(f"the batches ended after {before} of {steps} steps; give a list or a DataLoader")
    return bend.path
