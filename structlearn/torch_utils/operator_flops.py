"""The FLOPs of single operators: torch's formulas, and those for complex products and FFTs."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Self

import torch
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode
from torch.utils.module_tracker import ModuleTracker

_COMPLEX_FACTOR: Final = 4
"""A complex multiply-add is four real ones."""
_FFT_FACTOR: Final = 5
"""An FFT of N complex points counts this times N log2(N), as radix 2 takes, whatever N is. Benchmarks of FFTs do so."""


class OperatorCounter(FlopCounterMode):
    """Counts the total FLOPs within its context, also of a forward pass that calls `autograd.grad`."""

    def __init__(self) -> None:
        super().__init__(display=False)
        self.mod_tracker = _NoModules()
        aten = torch.ops.aten
        for product in (aten.mm, aten.addmm, aten.bmm, aten.baddbmm):
            self.flop_registry[product] = partial(_product_flops, self.flop_registry[product])
        for transform in (aten._fft_r2c, aten._fft_c2r, aten._fft_c2c):  # noqa: SLF001 - torch's names
            self.flop_registry[transform] = _fft_flops


class _NoModules(ModuleTracker):
    """Follows no module. The hooks of torch's tracker fail in a derivative by a leaf tensor."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass


def _product_flops(real_formula: Callable[..., int], *args: Any, out_val: Tensor, **kwargs: Any) -> int:
    return real_formula(*args, out_val=out_val, **kwargs) * (_COMPLEX_FACTOR if out_val.is_complex() else 1)


def _fft_flops(given: Tensor, axes: Sequence[int], *_: Any, out_val: Tensor, **_options: Any) -> int:
    """Return the FLOPs of transforms along some axes. That of a real signal takes half."""
    signal = given if out_val.is_complex() else out_val  # the spectrum of a real one is shorter
    points = math.prod(signal.shape[axis] for axis in axes)
    each = _FFT_FACTOR * points * math.log2(points) / (1 if signal.is_complex() else 2)
    return round(each) * (signal.numel() // points)
