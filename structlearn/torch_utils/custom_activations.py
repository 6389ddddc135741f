"""Recognize activations that are written as formulas, such as GPT-2's GELU, by their values."""

from collections.abc import Callable

import torch
from torch import Tensor, nn

from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import preserve_rng_state


def custom_rectifier(module: nn.Module) -> Callable[[Tensor], Tensor] | None:
    """Return the function of a module that is not torch's and acts like a smooth ReLU; None for any other module.

    Such a module has no parameters and no children, acts on each value alone, and is close to ReLU far from 0.
    """
    if type(module).__module__.startswith("torch.") or any(module.children()) or list(module.parameters()):
        return None
    z = torch.linspace(-6.0, 6.0, 12, device="cpu").view(1, 3, 4)
    try:
        with preserve_rng_state(z.device):
            function = copy_model(module).forward
            values, one_by_one = function(z.clone()), [function(each.view(1, 1).clone()) for each in z.flatten()]
        is_elementwise = torch.allclose(values, torch.stack(one_by_one).view_as(z), atol=1e-5)
        is_rectifier = values.shape == z.shape and bool(((values - z.relu())[z.abs() > 4].abs() < 0.1).all())
    except Exception:  # noqa: BLE001  a forward pass may raise any error
        return None
    return function if is_elementwise and is_rectifier else None
