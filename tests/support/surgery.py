"""Networks as after training, and what must hold when they are cut."""

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from structlearn.structure import Structure
from structlearn.structure.verify import outgoing_entries, random_plan, zero_entries


def stir(model: nn.Module, seed: int = 0) -> nn.Module:
    """Normalisations with scales, shifts and statistics as after training; in evaluation."""
    generator = torch.Generator().manual_seed(seed)
    for module in model.modules():
        if isinstance(module, _NormBase):
            for values in (module.running_mean, module.bias):
                if values is not None:
                    values.data.normal_(generator=generator)
            for values in (module.running_var, module.weight):
                if values is not None:
                    values.data.uniform_(0.5, 1.5, generator=generator)
    return model.eval()


def assert_equal(one: Tensor, other: Tensor) -> None:
    """Up to rounding of float64."""
    assert one.shape == other.shape
    assert float((one - other).detach().abs().max()) <= 1e-10 * max(1.0, float(one.detach().abs().max()))


def restorer(model: nn.Module) -> Callable[[], None]:
    """Return a function that gives a network its present tensors and sizes back: far quicker than a deep copy."""
    modules = [(module, dict(vars(module)), dict(module._buffers)) for module in model.modules()]
    values = {tensor: tensor.detach().clone() for tensor in (*model.parameters(), *model.buffers())}

    def restore() -> None:
        for tensor, value in values.items():
            tensor.data = value.clone()
        for module, attributes, buffers in modules:
            vars(module).update(attributes)
            module._buffers.update(buffers)

    return restore


@torch.no_grad()
def cut_and_compare(model: nn.Module, example: Tensor | tuple[Any, ...], plans: int) -> None:
    """Cut silent units at random: nothing changes."""
    arguments = example if isinstance(example, tuple) else (example,)
    chance, whole = np.random.default_rng(0), Structure(model, example)
    assert whole.sets  # or nothing would be tried; now all copies have them
    cut = copy.deepcopy(model)
    restore = restorer(cut)
    for number in range(plans):
        if number % 5 == 0:  # five cuts, one after the other
            restore()
            structure = whole.of(cut)
        plan = random_plan(structure, chance)
        zero_entries(outgoing_entries(structure, plan))
        before = cut(*arguments)
        structure.apply(plan)
        widths = structure.widths
        assert all(widths[name] == len(units) for name, units in plan.keep.items())
        assert_equal(cut(*arguments), before)
