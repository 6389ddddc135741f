"""The random numbers of custom optimizers: the global generators, seeded for each step.

``python_draws.py`` cannot look into compiled extensions or follow a computed name. If such code first draws from the
generator of Python or numpy after the trial's steps, its numbers are not reproducible; it needs a generator of its own.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

import torch

from structlearn.hpc.data.reading.rng import python_rng_position, seeded_beside_readers
from structlearn.hpc.methods.optim.custom_part import Findings
from structlearn.torch_utils.seeding import seeds_for_steps

_SEEDS_PER_BLOCK: Final = 1024


class Draws(NamedTuple):
    """Where the random numbers of a run's custom optimizers come from.

    Attributes:
        seed: the run's.
        rank: this rank if it takes steps of its own; 0 if the ranks must draw the same numbers.
        deadline_s: how long a step may wait for threads that read data.
    """

    seed: int = 0
    rank: int = 0
    deadline_s: float = 600.0


class StepGenerators:
    """Seeds the global generators while the optimizers' code runs, and then restores them.

    torch's are always seeded, which takes 2 % of a small MLP's step. With those of Python and numpy it takes about ten
    times as long, so they are seeded only for an optimizer that may draw from them.

    Args:
        draws: the source of the numbers.
        findings: those of each custom optimizer.
        device: the device whose generator is seeded, beside the CPU's.
        runs_model: whether a step runs the model and the task, which may draw, too.

    Attributes:
        has_drawn: whether an optimizer with the finding `draws` has drawn from the generator of Python or numpy.
    """

    def __init__(self, draws: Draws, findings: Sequence[Findings], device: torch.device, *, runs_model: bool) -> None:
        self._draws, self._device, self.has_drawn = draws, device, False
        self._notes_draws = any(found.draws for found in findings)
        may_draw = any(found.draws or found.may_draw for found in findings)
        self._seeds_python = may_draw or runs_model
        self._deadline_s = draws.deadline_s if may_draw else None
        self._torch_generators = [torch.default_generator]
        if device.type == "cuda":
            self._torch_generators.append(torch.cuda.default_generators[device.index])

    def run(self, code: Callable[[], object], step: int) -> None:
        """Call a function with the random numbers of a step."""
        seed = _block_of_seeds(self._draws, step // _SEEDS_PER_BLOCK)[step % _SEEDS_PER_BLOCK]
        if self._seeds_python:
            self._run_with_all_seeded(code, seed)
            return
        saved = []
        for generator in self._torch_generators:
            saved.append((generator, generator.get_state()))
            generator.manual_seed(seed)
        try:
            code()
        finally:
            for generator, state in saved:
                generator.set_state(state)

    def _run_with_all_seeded(self, code: Callable[[], object], seed: int) -> None:
        with seeded_beside_readers(seed, self._device, self._deadline_s):
            position = python_rng_position() if self._notes_draws and not self.has_drawn else None
            code()
            if position is not None:
                self.has_drawn = position != python_rng_position()


@lru_cache(maxsize=4)
def _block_of_seeds(draws: Draws, block: int) -> list[int]:
    """Return the seeds of consecutive steps. To derive one in each step took 8 % of a small MLP's step."""
    steps = range(block * _SEEDS_PER_BLOCK, (block + 1) * _SEEDS_PER_BLOCK)
    return seeds_for_steps(draws.seed, "optimizer", draws.rank, steps)
