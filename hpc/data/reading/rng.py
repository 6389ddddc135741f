"""Seeding of the global random generators that a user's data code draws from.

Code that produces samples draws from the global generators of Python, numpy and torch. A resumed run must draw the same
numbers again. Also, dropout uses torch's global CPU generator, so a loader thread that drew from it would change the
training.
"""

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, Final

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from structlearn.hpc.runtime.errors import ReadTimeoutError
from structlearn.torch_utils.restore_state import (
    current_device,
    preserve_python_rng_state,
    preserve_rng_state,
    seed_generators,
)

_RANDOM_FUNCTIONS: Final = frozenset(
    {torch.rand, torch.randn, torch.randint, torch.randperm, torch.normal, torch.bernoulli, torch.multinomial}
    | {torch.rand_like, torch.randn_like}
    | {torch.poisson, torch.binomial, torch.Tensor.bernoulli, torch.Tensor.multinomial}
    | {torch._standard_gamma, torch._sample_dirichlet}  # noqa: SLF001 - what torch.distributions.Beta calls
    | {torch.Tensor.uniform_, torch.Tensor.normal_, torch.Tensor.random_, torch.Tensor.bernoulli_}
    | {torch.Tensor.exponential_, torch.Tensor.log_normal_, torch.Tensor.cauchy_, torch.Tensor.geometric_}
)
"""Random functions of torch that accept a generator."""


@contextmanager
def seeded_global_rngs(seed: int) -> Iterator[None]:
    """Seed the global generators, and restore their states on exit. For the main thread only."""
    with preserve_rng_state(current_device()), preserve_python_rng_state():
        seed_generators(current_device(), seed)
        _seed_python_and_numpy(seed)
        yield


class _Turns:
    """Lets reading threads and an optimizer's step take turns with the generators of Python and numpy."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._readers: set[int | None] = set()
        """The threads that are in a task."""
        self._steps = 0

    @contextmanager
    def reading(self, deadline_s: float) -> Iterator[None]:
        """Wait until no step has or wants the generators, and keep steps from them within the block."""
        with self._changed:
            self._changed.wait_for(lambda: not self._steps, deadline_s)  # after that, the step itself has failed
            self._readers.add(threading.get_ident())
        try:
            yield
        finally:
            self.release({threading.get_ident()})

    def release(self, threads: set[int | None]) -> None:
        """Let no step wait for these threads: their tasks have ended, or were given up."""
        with self._changed:
            self._readers -= threads
            self._changed.notify_all()

    @contextmanager
    def stepping(self, wait_s: float) -> Iterator[bool]:
        """Wait this long for the readers. Yield whether the block has the generators to itself."""
        with self._changed:
            self._steps += 1
            is_alone = self._changed.wait_for(lambda: not self._readers, wait_s)
            if not is_alone:
                self._leave()
        try:
            yield is_alone
        finally:
            if is_alone:
                with self._changed:
                    self._leave()

    def _leave(self) -> None:
        self._steps -= 1
        self._changed.notify_all()


PYTHON_RNG_TURNS: Final = _Turns()


@contextmanager
def seeded_beside_readers(seed: int, device: torch.device, deadline_s: float | None) -> Iterator[None]:
    """Seed the global generators for an optimizer's step, and restore them on exit, while threads may read data.

    Args:
        seed: the seed.
        device: the device whose generator is seeded, beside the CPU's.
        deadline_s: how long to wait for threads that run the user's data code. None: do not wait, and leave Python's
            and numpy's generators to them if they are busy.
    """
    with preserve_rng_state(device), PYTHON_RNG_TURNS.stepping(deadline_s or 0) as is_alone:
        if not is_alone and deadline_s is not None:
            raise ReadTimeoutError(
                f"the data gave no sample for {deadline_s:g} s, while the optimizer waited for numpy's generator; find "
                f"out what they wait for or, if they are that slow, raise compute.deadline_s"
            )
        seed_generators(device, seed)
        with preserve_python_rng_state() if is_alone else nullcontext():
            if is_alone:
                _seed_python_and_numpy(seed)
            yield


def python_rng_position() -> Any:
    """Return a value that changes with each draw from the global generator of Python or numpy."""
    _, key, *rest = np.random.get_state()  # noqa: NPY002 - users draw from it
    return random.getstate(), np.asarray(key).tobytes(), rest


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
