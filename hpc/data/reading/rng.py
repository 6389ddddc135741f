"""Seeding of the global random generators that a user's data code draws from.

Code that produces samples draws from the global generators of Python, numpy and torch. A resumed run must draw the same
numbers again. Also, dropout uses torch's global CPU generator, so a loader thread that drew from it would change the
training.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from structlearn.torch_utils.restore_state import (
    current_device,
    preserve_python_rng_state,
    preserve_rng_state,
    seed_generators,
)

_RANDOM_FUNCTIONS: Final = frozenset(
    {torch.rand, torch.randn, torch.randint, torch.randperm, torch.normal, torch.bernoulli, torch.multinomial}
    | {torch.poisson, torch.binomial, torch.Tensor.bernoulli, torch.Tensor.multinomial}
    | {torch._standard_gamma, torch._sample_dirichlet}  # noqa: SLF001 - what torch.distributions.Beta calls
    | {torch.Tensor.uniform_, torch.Tensor.normal_, torch.Tensor.random_, torch.Tensor.bernoulli_}
    | {torch.Tensor.exponential_, torch.Tensor.log_normal_, torch.Tensor.cauchy_, torch.Tensor.geometric_}
)
"""Random functions of torch that accept a generator."""
_RANDOM_LIKE_FUNCTIONS: Final[Mapping[Any, str]] = {torch.rand_like: "uniform_", torch.randn_like: "normal_"}
"""Functions that accept no generator in some versions of torch, with the equivalent in-place methods."""


@contextmanager
def seeded_global_rngs(seed: int) -> Iterator[None]:
    """Seed the global generators, and restore their states on exit. For the main thread only."""
    with preserve_rng_state(current_device()), preserve_python_rng_state():
        seed_generators(current_device(), seed)
        _seed_python_and_numpy(seed)
        yield


class ThreadLocalRng(TorchFunctionMode):
    """Make the current thread draw torch's random numbers from private generators, one for each device.

    Python's and numpy's generators are seeded too. All threads share those, so their numbers are reproducible only if a
    single thread draws.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._seed = seed
        self._generators: dict[torch.device, torch.Generator] = {}
        _seed_python_and_numpy(seed)

    def __torch_function__(
        self, function: Callable[..., Any], types: Iterable[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call a torch function, passing the private generator to random functions that were given none."""
        options = dict(kwargs or {})
        if function in _RANDOM_LIKE_FUNCTIONS:
            result = torch.empty_like(*args, **options)
            return getattr(result, _RANDOM_LIKE_FUNCTIONS[function])(generator=self._generator(result.device))
        if function in _RANDOM_FUNCTIONS and options.get("generator") is None:
            options["generator"] = self._generator(_result_device(args, options))
        return function(*args, **options)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return the state of each generator that has been used, by the type of its device."""
        return {device.type: generator.get_state() for device, generator in self._generators.items()}

    def load_state_dict(self, state: Mapping[str, torch.Tensor]) -> None:
        """Continue from the result of :meth:`state_dict`."""
        for device, values in state.items():
            self._generator(_result_device((), {"device": device})).set_state(values)

    def _generator(self, device: torch.device) -> torch.Generator:
        if device not in self._generators:
            self._generators[device] = torch.Generator(device).manual_seed(self._seed)
        return self._generators[device]


def _result_device(args: Iterable[Any], options: Mapping[str, Any]) -> torch.device:
    """Return the device on which a random function draws, with its index."""
    if options.get("device") is not None:
        return torch.empty(0, device=options["device"]).device
    for value in (*args, *options.values()):
        if isinstance(value, torch.Tensor) and value.is_cuda:
            return value.device
    return torch.device("cpu")


def _seed_python_and_numpy(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - users draw from it
