"""Refit the singular vectors of torch's spectral norm after weights were averaged.

Spectral norm divides a weight W by u^H W v, where the buffers u and v estimate its first singular vectors. An average
of unit vectors is shorter than 1 and matches no W, so it would scale the layer up. Both of torch's interfaces are
supported: ``nn.utils.parametrizations.spectral_norm`` and the hook of ``nn.utils.spectral_norm``.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm as SpectralNormHook

from structlearn.torch_utils.reductions import upcast
from structlearn.torch_utils.train_eval_modes import evaluating

POWER_ITERATIONS: Final = 15
"""Power iterations after weights were mixed during training; the number that torch uses at initialization."""


@dataclass(frozen=True)
class SpectralNorm:
    """The spectral norm of one weight.

    Attributes:
        module: The module that holds the vectors.
        names: Names of its buffers u and v.
        weight: Returns the weight before it is normalized.
        dim: The weight's axis of outputs.
        hook: Stores the normalized weight in the module, in the older interface.
    """

    module: nn.Module
    names: tuple[str, str]
    weight: Callable[[], Tensor]
    dim: int
    hook: SpectralNormHook | None = None

    @property
    def vectors(self) -> list[Tensor]:
        """The buffers u and v."""
        return [getattr(self.module, name) for name in self.names]

    def _weight_matrix(self) -> Tensor:
        return upcast(self.weight()).movedim(self.dim, 0).flatten(1)

    @torch.no_grad()
    def refit(self) -> None:
        """Set the vectors to the first singular vectors of the weight, unless that is not finite.

        Power iteration would be slow to converge, since training under spectral norm makes singular values alike.
        """
        matrix, (short, long) = self._weight_matrix(), self.vectors
        if len(short) > len(long):
            matrix, short, long = matrix.H, long, short
        gram = matrix @ matrix.H
        if gram.isfinite().all():
            first = torch.linalg.eigh(gram).eigenvectors[:, -1]
            short.copy_(first)
            long.copy_(normalize(matrix.H @ first, dim=0))
        if self.hook is not None:
            setattr(self.module, self.hook.name, self.hook.compute_weight(self.module, do_power_iteration=False))

    @torch.no_grad()
    def iterate(self) -> None:
        """Update the vectors by power iteration, in training mode only. Does not synchronize with the device."""
        if not self.module.training:
            return
        matrix, (u, v) = self._weight_matrix(), self.vectors
        left = u.to(matrix)
        for _ in range(POWER_ITERATIONS):
            right = normalize(matrix.H @ left, dim=0)
            left = normalize(matrix @ right, dim=0)
        u.copy_(left)
        v.copy_(right)


def spectral_norms(model: nn.Module) -> list[SpectralNorm]:
    """Return the spectral norms of a model that have vectors; that of a one-dimensional weight has none."""
    found = []
    for module in model.modules():
        for hook in module._forward_pre_hooks.values():  # noqa: SLF001  torch has no other list of them
            if isinstance(hook, SpectralNormHook):
                weight = partial(getattr, module, f"{hook.name}_orig")
                found.append(SpectralNorm(module, (f"{hook.name}_u", f"{hook.name}_v"), weight, hook.dim, hook))
        for index, each in enumerate(module) if isinstance(module, ParametrizationList) else ():
            if isinstance(each, _SpectralNorm) and hasattr(each, "_u"):
                found.append(SpectralNorm(each, ("_u", "_v"), partial(_parametrization_input, module, index), each.dim))
    return found


def _parametrization_input(chain: Any, index: int) -> Any:
    """Return the input of one of a tensor's parametrizations."""
    values = [chain.original] if chain.is_tensor else [getattr(chain, f"original{n}") for n in range(chain.ntensors)]
    for each in list(chain)[:index]:
        with evaluating(each):
            values = [each(*values)]
    return values[0]
