"""A trial pass that shows after which layers a new BatchNorm would be wrong."""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.forward_ad import unpack_dual

from structlearn.scala.scaled_layers import SCALED
from structlearn.torch_utils.model_copy import copy_model
from structlearn.torch_utils.restore_state import trial_pass


def layers_unfit_for_batch_norm(
    model: nn.Module, run: Callable[[nn.Module], object], device: torch.device | None = None
) -> tuple[str, ...]:
    """Return the names of the linear layers and convolutions that no BatchNorm may follow.

    That is each layer whose units are not on axis 1 of its output, as for a linear layer on sequences or fields. It is
    all layers if a derivative by the inputs is trained, as a force or the residual of a PDE: batch statistics couple
    the samples, so ``grad(model(x).sum(), x)`` would not be each sample's derivative. A gradient without a graph, which
    only makes an adversarial example, does not count.

    Args:
        model: The model, before it is scaled. It is not changed.
        run: Calls a copy of it in training mode, and computes as much of the loss as the caller knows.
        device: Where that copy is; None: where the model is.
    """
    unfit: set[str] = set()
    with trial_pass(model), ExitStack() as hooks:
        # With frozen weights, only a derivative by the inputs can pass through a layer.
        trial = copy_model(model, training=True).requires_grad_(requires_grad=False).to(device)
        layers = {name: layer for name, layer in trial.named_modules() if type(layer) in SCALED}

        def see_gradient(_: Tensor) -> None:
            if torch.is_grad_enabled():  # that is `create_graph`
                unfit.update(layers)

        def see_input(name: str, layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            given = (*args, *kwargs.values())[0]
            if given.dim() != layer.get_parameter("weight").dim():
                unfit.add(name)
            if given.requires_grad:
                hooks.callback(given.register_hook(see_gradient).remove)
            with suppress(RuntimeError):  # it has no rule for `vmap`
                if unpack_dual(given).tangent is not None:
                    unfit.update(layers)

        for name, layer in layers.items():
            layer.register_forward_pre_hook(partial(see_input, name), with_kwargs=True)
        with suppress(Exception):  # the loss may need trained weights; the first step reports any other error
            run(trial)
    return tuple(name for name in layers if name in unfit)
