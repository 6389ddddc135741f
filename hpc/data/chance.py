"""Random numbers that a user's code draws from global generators, as a function of a seed.

Code that makes samples draws from the global generators of Python, numpy and torch. A run must draw the same again when
it resumes, and torch's generator on the host is also that of dropout: a thread that draws from it would change the
training.
"""

import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

_FUNCTIONS: Final = frozenset(
    {torch.rand, torch.randn, torch.randint, torch.randperm, torch.normal, torch.bernoulli, torch.multinomial}
    | {torch.poisson, torch.binomial, torch.Tensor.bernoulli, torch.Tensor.multinomial}
    | {torch._standard_gamma, torch._sample_dirichlet}  # noqa: SLF001 - what torch.distributions.Beta calls
    | {torch.Tensor.uniform_, torch.Tensor.normal_, torch.Tensor.random_, torch.Tensor.bernoulli_}
    | {torch.Tensor.exponential_, torch.Tensor.log_normal_, torch.Tensor.cauchy_, torch.Tensor.geometric_}
)
"""Functions of torch that draw, and take a generator."""
_LIKE: Final[Mapping[Any, str]] = {torch.rand_like: "uniform_", torch.randn_like: "normal_"}
"""Functions that take no generator in some versions, and what fills a tensor in the same way."""


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global generators, and put them back afterwards. For the main thread."""
    before, old = random.getstate(), np.random.get_state()  # noqa: NPY002 - users draw from it
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        _seed(seed)
        try:
            yield
        finally:
            random.setstate(before)
            np.random.set_state(old)  # noqa: NPY002 - as above


class Apart(TorchFunctionMode):
    """Within it, this thread draws torch's random numbers from a generator of its own.

    Python's and numpy's generators are seeded, too. They are shared by all threads, so that their numbers repeat only
    where one thread draws.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._generator = torch.Generator().manual_seed(seed)
        _seed(seed)

    def __torch_function__(
        self, function: Callable[..., Any], types: Iterable[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call a function of torch, with the generator if it draws and has been given none."""
        options = dict(kwargs or {})
        if function in _LIKE:
            return getattr(torch.empty_like(*args, **options), _LIKE[function])(generator=self._generator)
        if function in _FUNCTIONS and options.get("generator") is None:
            options["generator"] = self._generator
        return function(*args, **options)


def _seed(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - users draw from it
