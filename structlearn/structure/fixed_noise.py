"""Make a forward pass that samples comparable before and after a cut.

A seed is not enough, because a unit's noise would depend on its position. So all entries of a draw get one value.
"""

from typing import Any, Final

import numpy as np
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from structlearn.torch_utils.restore_state import current_device, preserve_rng_state

_NOISE_OPERATORS: Final = frozenset(
    f"aten.{name}" for name in ("rand", "randn", "rand_like", "randn_like", "normal_", "uniform_", "exponential_")
)


class FixedNoise(TorchDispatchMode):
    """Replaces the draws that units can pass. Others, such as `multinomial`, need equal states of the generators."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._values = np.random.default_rng(0)  # not one constant, with which rejection sampling might never end

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = str(func.overloadpacket), kwargs or {}
        if name not in _NOISE_OPERATORS | {"aten.normal", "aten.bernoulli", "aten.bernoulli_", "aten.native_dropout"}:
            return func(*args, **kwargs)
        device = args[0].device if isinstance(args[0], Tensor) else kwargs.get("device") or current_device()
        with preserve_rng_state(device):  # or later draws would depend on the size of this one
            result = func(*args, **kwargs)
        if name == "aten.native_dropout":
            return args[0].clone(), result[1].fill_(1)
        if "bernoulli" in name:
            return result.fill_(1)
        result.fill_(self._values.random())
        return result.mul_(args[1]).add_(args[0]) if name == "aten.normal" else result
