"""What a run has spent on training: samples, tokens, bytes on the network, and seconds.

Each rank counts its own work in this attempt. At a pause the ranks gather these counts, and add them to the totals of
the checkpoint from which the attempt began. So work that is lost with a crash, and then repeated, counts once.
"""

import math
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import Final

import torch
from torch import Tensor

from structlearn.hpc.comm.communicator import Communicator
from structlearn.torch_utils.traffic import sent_bytes

COST_COLUMNS: Final = ("samples", "tokens", "network_bytes", "train_seconds")


@dataclass
class _RankCosts:
    """The work of one rank in this attempt."""

    samples: int = 0
    tokens: int = 0
    network_bytes: int = 0
    seconds: float = 0.0
    setup_seconds: float = 0.0
    """The part of `seconds` that was spent on compiling, or on starting the attempt."""


class RunCosts:
    """Counts the costs of a run on one rank.

    Args:
        rank: this rank's number at the launch. It keeps that if other ranks are lost.
        device: where it trains.
    """

    def __init__(self, rank: int, device: torch.device) -> None:
        self._rank, self._device = rank, device
        self._earlier = dict.fromkeys(COST_COLUMNS, 0.0)
        self._own = _RankCosts()
        self._unread_tokens: Tensor | int = 0
        """Tokens since the last :meth:`gather`. A mask is summed on its device, so that no step waits."""
        self._by_rank: dict[int, _RankCosts] = {}
        """What each rank has last reported. The entry of a lost rank stays."""

    def count_batch(self, samples: int, tokens: Tensor | int) -> None:
        """Count a training batch of this rank."""
        self._own.samples += samples
        self._unread_tokens += tokens

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count the time and the bytes of a block. Use it between pauses: at its end the host waits for the device."""
        began, sent, compiled = time.perf_counter(), sent_bytes(), _torch_compile_seconds()
        try:
            yield
            if self._device.type == "cuda":
                torch.cuda.synchronize(self._device)
        finally:  # the survivors of a lost rank keep their steps
            self._own.seconds += time.perf_counter() - began
            self._own.network_bytes += sent_bytes() - sent
            self._own.setup_seconds += _torch_compile_seconds() - compiled

    @contextmanager
    def setting_up(self) -> Iterator[None]:
        """Leave out the time of a block within :meth:`counting`, such as a call of `torch.compile`."""
        began, compiled = time.perf_counter(), _torch_compile_seconds()
        yield
        # `counting` subtracts what was compiled here, too. `torch.compiler.reset()` makes that amount negative.
        self._own.setup_seconds += time.perf_counter() - began - (_torch_compile_seconds() - compiled)

    def gather(self, comm: Communicator) -> None:
        """Bring the totals up to date. Collective, at a pause."""
        self._own.tokens += int(self._unread_tokens)
        self._unread_tokens = 0
        for rank, costs in comm.all_gather([self._rank, asdict(self._own)], "add up the costs of training"):
            self._by_rank[rank] = _RankCosts(**costs)

    def state_dict(self) -> dict[str, float]:
        """Return the totals of all ranks and attempts, as of the last :meth:`gather`."""
        ranks = list(self._by_rank.values()) or [_RankCosts()]
        # Ranks work side by side, and all of them wait for the one whose setup takes longest.
        seconds = max(costs.seconds for costs in ranks) - max(costs.setup_seconds for costs in ranks)
        attempt = {
            "samples": sum(costs.samples for costs in ranks),
            "tokens": sum(costs.tokens for costs in ranks),
            "network_bytes": sum(costs.network_bytes for costs in ranks),
            "train_seconds": seconds,
        }
        return {name: self._earlier[name] + attempt[name] for name in COST_COLUMNS}

    def load_state_dict(self, state: Mapping[str, float]) -> None:
        """Continue from the totals of a checkpoint. One that it lacks is unknown, and stays so."""
        self._earlier = {name: state.get(name, math.nan) for name in COST_COLUMNS}

    def as_row(self) -> dict[str, float]:
        """Return the totals for /epochs. Data without any tokens are no sequences."""
        totals = self.state_dict()
        return totals | {"tokens": totals["tokens"] or math.nan}


def _torch_compile_seconds() -> float:
    """Return the seconds that `torch.compile` has taken in this process, also for the user's own functions.

    torch has no public interface for this. Without it, only the first step could be left out, and no recompilation.
    """
    utils = sys.modules.get("torch._dynamo.utils")
    return 0.0 if utils is None else float(utils.calculate_time_spent()["total_wall_time"])
