"""Notice that a collate function draws random numbers, in a trial and during an evaluation."""

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from structlearn.hpc.data.reading.own_generators import OwnGenerator, find_own_generators, generator_position
from structlearn.hpc.data.reading.rng import python_rng_position
from structlearn.hpc.data.reading.thread_rng import ThreadLocalRng, active_rng
from structlearn.hpc.data.trees.batcher import UndeclaredCollateError, UserCollate
from structlearn.hpc.data.trees.collate import make_plain
from structlearn.hpc.data.trees.tree_hash import hash_tree

_CONFIRMATIONS: Final = 16
"""Calls with different seeds that must give one batch, after a generator has moved that other threads share."""


def undeclared_error(name: str, does: str) -> UndeclaredCollateError:
    """Return the error for the function with this name, given what it does."""
    return UndeclaredCollateError(
        f"data.collate: {name} {does}, so say in data.valid_collate how validation and test samples are collated: "
        f"`stack` (or `pad`) if the function only augments, as MixUp does; the name of a function that does the rest "
        f"of its work, such as a normalization; or null to evaluate with it too, as for masked tokens"
    )


def copy_samples(samples: list[Any]) -> list[Any]:
    """Return copies of samples, which a function may change in place."""
    try:
        return copy.deepcopy(samples)
    except TypeError, RuntimeError:  # an open file, or a tensor with a gradient function
        return samples


def call_and_watch(
    function: Callable[[list[Any]], Any], samples: list[Any], generators: Sequence[OwnGenerator]
) -> tuple[Any, bool]:
    """Call a function in a context that has just been seeded. Return its result, and whether a generator has moved."""
    rng = active_rng()
    assert rng is not None
    before = python_rng_position(), list(map(generator_position, generators))
    batch = function(samples)
    return batch, rng.is_used or before != (python_rng_position(), list(map(generator_position, generators)))


@dataclass(frozen=True, eq=False)
class UndeclaredCollate(UserCollate):
    """Training's function in an evaluation. It has drawn nothing in its trial, but may do so for other samples."""

    @cached_property
    def _generators(self) -> tuple[OwnGenerator, ...]:
        return find_own_generators(self.function)

    def __call__(self, samples: list[Any]) -> Any:
        """Return the batch of some samples. Raises UndeclaredCollateError if it is random."""
        batch, has_moved = call_and_watch(self.function, samples, self._generators)
        rng = active_rng()
        if has_moved and ((rng is not None and rng.is_used) or self._varies(samples)):
            raise undeclared_error(self.name, "draws random numbers for some batches")
        return batch

    def _varies(self, samples: list[Any]) -> bool:
        """Return whether the batch depends on the seed. Another thread may have moved Python's or numpy's generator."""
        hashes = set()
        for seed in range(_CONFIRMATIONS):
            with ThreadLocalRng(seed).activate():
                hashes.add(hash_tree(make_plain(self.function(copy_samples(samples)))))
        return len(hashes) > 1
