"""The warning of a plain ``sync`` run whose ranks mostly wait for a few slow ones."""

import math
import socket
import time
from collections import deque
from itertools import pairwise
from statistics import median, median_low
from typing import Final

import torch

from structlearn.hpc.accelerator.device_setup import device_identity
from structlearn.hpc.balance.step_shares import FIRST_WINDOW, WARMUP_STEPS, StepShares, name_ranks
from structlearn.hpc.balance.work_clock import Pace
from structlearn.hpc.config.checks.balance_checks import accumulation_advice, balance_obstacles
from structlearn.hpc.machine.cores_and_mpi import usable_cores
from structlearn.hpc.reporting.reporter import Reporter

_MIN_WAIT_S: Final = 0.01
_MIN_WAIT_FRACTION: Final = 1 / 3
"""A rank is slow if half of the ranks wait for it this long in each step, and for this fraction of the step."""
_REST_STEPS: Final = 500
"""Steps between two measurements while no rank is slow."""


class SlowRankWatch(StepShares):
    """Keeps the shares equal, and warns once of the ranks that are slow in two measurements in a row."""

    def __init__(self, reporter: Reporter) -> None:
        super().__init__(reporter)
        self._suspects: set[int] = set()
        self._step_ends: deque[float] = deque(maxlen=FIRST_WINDOW)

    def begin(self) -> None:
        """Measure the first steps."""
        self._measure(FIRST_WINDOW, after=WARMUP_STEPS)

    def after_step(self) -> None:
        """Also note the time, from which the length of a whole step follows."""
        self._step_ends.append(time.perf_counter())
        super().after_step()

    def _compare(self, paces: list[Pace]) -> None:
        slow = self._find_slow_ranks(paces)
        confirmed, self._suspects = sorted(slow & self._suspects), slow
        if confirmed:
            self._reporter.warn(self._warning(confirmed, paces), "attempt")
            self._measure(0)
        elif not slow:
            self._measure(FIRST_WINDOW, after=_REST_STEPS)

    def _find_slow_ranks(self, paces: list[Pace]) -> set[int]:
        """Return the ranks that are slower than noise and shared processors explain. Collective."""
        typical = median_low(pace.seconds + pace.error for pace in paces)
        at_least = [pace.seconds - pace.error for pace in paces]
        if (max(at_least) - typical) * self.own < _MIN_WAIT_S:
            return set()
        step_s = median(end - start for start, end in pairwise(self._step_ends))
        wait_s = (at_least[self._components.comm.rank] - self._crowding() * typical) * self.own
        is_slow = wait_s >= max(_MIN_WAIT_S, _MIN_WAIT_FRACTION * step_s)
        answers = self._components.comm.all_gather(is_slow, "find the slow ranks")
        return {rank for rank, answer in enumerate(answers) if answer}

    def _crowding(self) -> int:
        """Return by what factor this rank may be slower because it shares its GPU or its cores. Collective."""
        device, cores = self._components.device, usable_cores()
        place = device_identity(device) if device.type == "cuda" else f"{socket.gethostname()} {cores}"
        sharing = self._components.comm.all_gather(place, "count the ranks on each device").count(place)
        return sharing if device.type == "cuda" else math.ceil(sharing * torch.get_num_threads() / len(cores))

    def _warning(self, ranks: list[int], paces: list[Pace]) -> str:
        config = self._components.config
        factor = max(paces[rank].seconds for rank in ranks) / median_low(pace.seconds for pace in paces)
        text = (
            f"the other ranks spend much of each step waiting for {name_ranks(ranks)}, where a batch takes "
            f"{factor:.1f} times as long; exchange: {{name: sync, balance: true}} gives slow ranks fewer batches"
        )
        obstacles = balance_obstacles(config)
        if obstacles:
            return f"{text}, but does not work with {' or '.join(obstacles)}"
        return text if config.accumulate > 1 else f"{text}; for that, also {accumulation_advice(config)}"
