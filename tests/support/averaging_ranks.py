"""Ranks that are threads of this process, and average tensors without blocking."""

import threading
from collections.abc import Callable
from typing import Any

import torch

from structlearn.hpc.comm.single_process import SingleProcess
from tests.support import channel
from tests.support.channel import PATIENCE_S


class Under:
    """A mean in flight: the values are poisoned until somebody finds all ranks' there."""

    def __init__(self, world: World, number: int, values: torch.Tensor, patience: int) -> None:
        self.world, self.number, self.values, self.patience = world, number, values, patience
        self.over = False

    def done(self) -> bool:
        self.patience -= 1
        with self.world.changed:
            if self.patience < 0 and len(self.world.given[self.number]) == self.world.size:
                self._take()
        return self.over

    def wait(self) -> None:
        with self.world.changed:
            everybody = self.world.changed.wait_for(
                lambda: self.world.failed or len(self.world.given[self.number]) == self.world.size, PATIENCE_S
            )
            assert everybody, "nobody else comes"
            assert not self.world.failed
            self._take()

    def _take(self) -> None:
        if self.over:
            return
        assert self.values.isnan().all(), "somebody wrote into values under way"
        given = [self.world.given[self.number][rank] for rank in range(self.world.size)]
        assert len({(what, len(values), values.dtype) for what, values in given}) == 1, "another order of buckets"
        wide = torch.float32 if self.values.element_size() == 2 else self.values.dtype
        self.values.copy_(sum(values.to(wide) for _, values in given) / self.world.size)
        if self.values.is_cuda:
            torch.cuda.synchronize()  # what MPI has received is there for all streams
        self.over = True


class World:
    def __init__(self, size: int) -> None:
        self.size, self.failed = size, False
        self.given: list[dict[int, Any]] = []
        self.changed = threading.Condition()


class Rank(SingleProcess):
    def __init__(self, world: World, rank: int, direct: bool = True) -> None:
        self.world, self.rank, self.size, self.direct = world, rank, world.size, direct
        self.started: list[str] = []
        self.handed: set[int] = set()

    def supports_device(self, device: torch.device) -> bool:
        """The CPU stands for any device: if its tensors are not taken, they are copied, as a device's are."""
        return self.direct

    def start_mean(self, values: torch.Tensor, what: str) -> Under:
        assert self.direct or not values.is_cuda
        self.handed.add(values.untyped_storage().data_ptr())
        assert values.dim() == 1
        assert values.is_contiguous()
        number = len(self.started)
        self.started.append(what)
        with self.world.changed:
            if number == len(self.world.given):
                self.world.given.append({})
            self.world.given[number][self.rank] = (what, values.clone())
            self.world.changed.notify_all()
        values.fill_(torch.nan)
        if values.is_cuda:
            torch.cuda.synchronize()
        return Under(self.world, number, values, patience=(7 * number + 3 * self.rank) % 4)


def together(size: int, body: Callable[[Rank], Any], *, direct: bool = True) -> list[Any]:
    """Return what a body returns on each of ``size`` ranks."""
    world = World(size)

    def abort() -> None:
        with world.changed:
            world.failed = True
            world.changed.notify_all()

    return channel.run_in_threads(size, lambda rank: body(Rank(world, rank, direct)), abort)
