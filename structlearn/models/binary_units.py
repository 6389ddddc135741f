"""Binary activations in place of one layer's ReLUs (Blot 2018, section 4.4.4)."""

from collections.abc import Collection, Iterable

import torch
from torch import Tensor, nn

from structlearn.torch_utils.example_inputs import Example, call_with_arguments, example_arguments
from structlearn.torch_utils.train_eval_modes import evaluating


class BinaryUnits(nn.Module):
    """A ReLU until :func:`binarize` is called. From then on, a unit gives its level if its input reaches it, else 0.

    Args:
        level: Zeros, (units,) after a linear layer or (channels, 1, 1) after a convolution.
    """

    level: Tensor
    is_binary: Tensor

    def __init__(self, level: Tensor) -> None:
        super().__init__()
        self.register_buffer("level", level)
        self.register_buffer("is_binary", level.new_zeros((), dtype=torch.bool))

    def forward(self, x: Tensor) -> Tensor:
        """Return the activations, in the shape of `x`."""
        level = self.level.to(x.dtype)
        return torch.where(self.is_binary, level * (x >= level), x.relu())


def insert_binary_units(model: nn.Module, layer: str, example: Example) -> None:
    """Replace the ReLU with the name `layer`, or all ReLUs inside that module. The model's function stays the same.

    Raises:
        ValueError: there is no such ReLU.
    """
    relus: dict[nn.Module, str] = {
        module: name for name, module in model.named_modules() if isinstance(module, nn.ReLU)
    }
    chosen = [module for module, name in relus.items() if f"{name}.".startswith(f"{layer}.")]
    if not chosen:
        advice = f"name one of {', '.join(relus.values())}" if relus else "take the activation relu"
        raise ValueError(f"binarize: got {layer!r}, which is no ReLU of this network and contains none; {advice}")
    for module, means in _mean_outputs(model, chosen, [example]).items():
        model.set_submodule(relus[module], BinaryUnits(torch.zeros_like(means)))


def binarize(model: nn.Module, inputs: Iterable[Example]) -> None:
    """Make a model's `BinaryUnits` binary, unless they are. A unit's level is its mean output on batches of a size."""
    pending = [module for module in model.modules() if isinstance(module, BinaryUnits) and not module.is_binary]
    if not pending:
        return
    means = _mean_outputs(model, pending, inputs)
    for units in pending:
        units.level.copy_(means[units])
        units.is_binary.fill_(value=True)


@torch.no_grad()
def _mean_outputs(
    model: nn.Module, modules: Collection[nn.Module], inputs: Iterable[Example]
) -> dict[nn.Module, Tensor]:
    """Return the mean output of each unit of these modules in evaluation mode, over samples and positions."""
    means: dict[nn.Module, list[Tensor]] = {module: [] for module in modules}

    def measure(module: nn.Module, _: object, output: Tensor) -> None:
        means[module].append(output.mean((0, *range(2, output.dim())), keepdim=True)[0])

    handles = [module.register_forward_hook(measure) for module in modules]
    try:
        with evaluating(model):
            for batch in inputs:
                call_with_arguments(model, example_arguments(model, batch))
    finally:
        for handle in handles:
            handle.remove()
    return {module: torch.stack(of_batches).mean(0) for module, of_batches in means.items()}
