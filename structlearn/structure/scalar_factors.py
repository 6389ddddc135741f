"""Record and replay the scalars that a forward pass multiplies or divides by, such as the root of a layer's width."""

from __future__ import annotations

from typing import Any, Final

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

_SCALING_OPS: Final = frozenset({"aten.mul", "aten.mul_", "aten.div", "aten.div_"})


class ScalarFactorMode(TorchDispatchMode):
    """A dispatch mode that records scalar factors and divisors, or replaces them by those of an earlier pass.

    Args:
        earlier: The mode that recorded the earlier pass. If None, nothing is replaced.
    """

    def __init__(self, earlier: ScalarFactorMode | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.seen: list[dict[int, Any]] = []
        """For each multiplication or division, its scalar arguments by position."""
        self._earlier = iter(earlier.seen if earlier else ())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if str(func.overloadpacket) in _SCALING_OPS:
            scalars = {position: each for position, each in enumerate(args) if _is_scalar(each)}
            self.seen.append(scalars if len(scalars) < len(args) else {})  # else it only computes a factor
            held = next(self._earlier, {})
            args = [held.get(position, each) if position in scalars else each for position, each in enumerate(args)]
        return func(*args, **(kwargs or {}))


def _is_scalar(value: Any) -> bool:
    return not isinstance(value, Tensor) or value.shape in {(), (1,)}
