"""Give a thread torch generators of its own, in place of the global ones, so that it can read while another trains.

Every random function of torch ends in an operator that takes a generator. Each such operator gets a kernel under a
dispatch key that only the reading thread has turned on, so no other operator and no other thread pays for it.

Rejected: the global generator itself, for which the training would have to wait, since dropout draws from it. A
``TorchFunctionMode`` needs a list of all random functions. A ``TorchDispatchMode`` runs Python for every operator, and
took twice as long for a crop and a flip.
"""

import random
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial, wraps
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

_KEY_NAME: Final = "CustomRNGKeyId"
_KEY: Final[Any] = torch._C._parse_dispatch_key(_KEY_NAME)  # noqa: SLF001 - `torch.DispatchKey` does not list it
_GLOBAL_GENERATOR: Final[Any] = torch.default_generator
_CPU: Final = torch.device("cpu")
_INSTALL_LOCK: Final = threading.Lock()


class _Active(threading.local):
    rng: ThreadLocalRng | None = None


_active: Final = _Active()


class ThreadLocalRng:
    """Private generators of torch, one for each device. They give the numbers that the global ones give for that seed.

    Python's and numpy's generators are seeded too. All threads share those, so their numbers are reproducible only if a
    single thread draws.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._generators: dict[torch.device, torch.Generator] = {}
        seed_python_and_numpy(seed)

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Let this thread draw from these generators. ``torch.manual_seed`` and its like then act on them, too."""
        with _INSTALL_LOCK:
            _install()
        outer, _active.rng = _active.rng, self
        try:
            with torch._C._IncludeDispatchKeyGuard(_KEY):  # noqa: SLF001 - torch has no public way to turn a key on
                yield
        finally:
            _active.rng = outer

    @property
    def is_used(self) -> bool:
        """Whether any code has drawn from the generators, or has set them."""
        return bool(self._generators)

    def generator(self, device: torch.device) -> torch.Generator:
        """Return the generator of a device."""
        if device not in self._generators:
            self._generators[device] = torch.Generator(device).manual_seed(self._seed)
        return self._generators[device]

    def seed_gpus(self, seed: int) -> None:
        """Seed the generators of all devices but the CPU."""
        self._generators = {_CPU: self.generator(_CPU)}
        self._seed = seed

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state of each generator that has been used, by the type of its device."""
        return {device.type: generator.get_state() for device, generator in self._generators.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Continue from the result of :meth:`state_dict`."""
        for device, values in state.items():
            self.generator(torch.empty(0, device=device).device).set_state(values)


def active_rng() -> ThreadLocalRng | None:
    """Return the generators that this thread draws from, if they are not the global ones."""
    return _active.rng


def seed_python_and_numpy(seed: int) -> None:
    """Seed the global generators of Python and numpy."""
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - users draw from it


@cache
def _install() -> tuple[torch.library.Library, ...]:
    """Register the kernels, and redirect the functions that set generators. The kernels last as long as the result."""
    others, operators = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    others.fallback(torch.library.fallthrough_kernel, _KEY_NAME)
    for name in torch._C._dispatch_get_all_op_names():  # noqa: SLF001 - `torch.ops` lists only those used so far
        namespace, _, qualified = name.partition("::")
        packet, _, overload = qualified.partition(".")
        if namespace != "aten":
            continue
        arguments = torch._C._get_schema(f"aten::{packet}", overload).arguments  # noqa: SLF001 - as above
        names = [argument.name for argument in arguments]
        # An operator with a `device` makes a tensor, and lets another operator fill it.
        if "generator" in names and "device" not in names and any(str(each.type) == "Tensor" for each in arguments):
            operator = getattr(getattr(torch.ops.aten, packet), overload or "default")
            index = names.index("generator")
            kernel = partial(_draw, operator, None if arguments[index].kwarg_only else index)
            operators.impl(qualified, kernel, _KEY_NAME, with_keyset=True)
    torch.random.default_generator = _CpuGenerator()  # type: ignore[attr-defined, assignment]
    torch.cuda.manual_seed = _redirected(torch.cuda.manual_seed, ThreadLocalRng.seed_gpus)
    torch.cuda.manual_seed_all = _redirected(torch.cuda.manual_seed_all, ThreadLocalRng.seed_gpus)
    # `fork_rng` would set the training's generator back to where it was a moment ago.
    torch.cuda.set_rng_state = _redirected(torch.cuda.set_rng_state, lambda *_, **__: None)
    return others, operators


def _draw(operator: Any, position: int | None, keys: torch.DispatchKeySet, *args: Any, **kwargs: Any) -> Any:
    """Run a random operator with the thread's generator, unless it is given another.

    Args:
        operator: the operator.
        position: the index of its argument ``generator``; None: that is given by keyword.
        keys: the dispatch keys of the call.
        *args: its arguments, without the last ones that have their defaults.
        **kwargs: likewise.
    """
    is_positional = position is not None and position < len(args)
    given = args[position] if position is not None and is_positional else kwargs.get("generator")
    is_global = given is None or given._cdata == _GLOBAL_GENERATOR._cdata  # noqa: SLF001 - `given` is a new wrapper
    if is_global and _active.rng is not None:
        tensor = args[0] if isinstance(args[0], Tensor) else _first_tensor((*args, *kwargs.values()))
        generator = None if tensor.is_meta else _active.rng.generator(tensor.device)
        if is_positional:
            args = tuple(generator if index == position else value for index, value in enumerate(args))
        else:
            kwargs["generator"] = generator
    return operator.redispatch(keys.remove(_KEY), *args, **kwargs)


def _first_tensor(values: Iterable[Any]) -> Tensor:
    return next(value for value in values if isinstance(value, Tensor))


class _CpuGenerator:
    """Stands for the calling thread's generator in ``torch.random``, which has ``manual_seed`` and ``fork_rng``."""

    def __getattr__(self, name: str) -> Any:
        return getattr(torch.default_generator if _active.rng is None else _active.rng.generator(_CPU), name)


def _redirected(function: Callable[..., None], private: Callable[..., None]) -> Any:
    """Return a function that, in a thread with its own generators, calls `private` with those."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> None:
        if _active.rng is None:
            function(*args, **kwargs)
        else:
            private(_active.rng, *args, **kwargs)

    return call
