"""The sides that ``exchange.py`` compares. Each trains its own model, and times one turn of steps at a time."""

import os
import tempfile
import time
import uuid
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from benchmarks.distributed.trainer import Trainer, Workload
from benchmarks.distributed.work_clock import WorkClock
from benchmarks.measure import loopback
from structlearn.hpc.comm.communicator import Communicator

ASYNCHRONOUS = ("gossip", "async_mean")
EXCHANGES = ("gossip", "local_sgd", "async_mean", "sync")
SIDES = ("plain", *EXCHANGES, "ddp", "ddp_powersgd")
WARM_MESSAGES = 2
"""After a pause, `async_mean` does less work until this many of its offers have returned."""
MAX_WARM_STEPS = 20
POWERSGD_START = 2
"""The earliest step at which torch lets its hook compress. Its default is 1,000."""


class Totals(NamedTuple):
    """What a rank has done and used: so far, or in the timed steps of a turn."""

    steps: float
    wall_s: float
    cpu_s: float
    """CPU time of all threads."""
    background_s: float
    """CPU time of the threads that do not train."""
    loopback_bytes: float
    work_s: float = 0.0
    waiting_s: float = 0.0
    messages: float = 0.0


class Side(Trainer):
    """Plain steps, without any communication."""

    min_steps = 2
    """The fewest timed steps that give a fair mean."""
    sleep_s = 0.0
    """How long a slow rank sleeps before each step."""

    def run_turn(self, steps: int) -> Totals:
        """Warm up, and time the next steps. Collective."""
        self._warm_up()
        before = self._read_totals()
        self._train(steps)
        after = self._read_totals()
        return Totals(*(late - early for early, late in zip(before, after, strict=True)))

    def backward(self) -> None:
        """Compute the gradients, on a slow rank after its sleep."""
        if self.sleep_s:
            time.sleep(self.sleep_s)
        super().backward()

    def close(self) -> None:
        """Shut down. Collective."""

    def _warm_up(self) -> None:
        self._train_step()

    def _train(self, steps: int) -> None:
        for _ in range(steps):
            self._train_step()

    def _train_step(self) -> None:
        self.backward()
        self.update()

    def _read_totals(self) -> Totals:
        training_s, cpu_s = time.thread_time(), time.process_time()
        return Totals(self.step, time.perf_counter(), cpu_s, cpu_s - training_s, loopback())


class ExchangeSide(Side):
    """One of our exchanges, called as the engine calls it."""

    def __init__(self, workload: Workload, comm: Communicator, clock: WorkClock, section: dict[str, Any]) -> None:
        super().__init__(workload, comm.rank)
        self._clock = clock
        self._requests_pause = self._is_paused = False
        # Hooks run in the order of their registration. These precede the exchange's, and those of a turn follow them.
        for parameter in self.model.parameters():
            parameter.register_post_accumulate_grad_hook(lambda _: clock.start())
        self.exchange = self.build_exchange(section, comm)

    def run_turn(self, steps: int) -> Totals:
        """Resume, train and pause, so that no thread or message is left to disturb the next side."""
        self.exchange.resume(0, self.step)
        hooks = [
            parameter.register_post_accumulate_grad_hook(lambda _: self._clock.stop())
            for parameter in self.model.parameters()
        ]
        totals = super().run_turn(steps)
        for hook in hooks:
            hook.remove()
        self.exchange.quiesce()
        return totals

    def close(self) -> None:
        """Shut down. Collective."""
        self.exchange.close()

    def _warm_up(self) -> None:
        self._train_step()
        if not self.exchange.replicated:
            self._train_step()  # under local SGD, a faster rank gains one step before it has to wait

    def _train_step(self) -> None:
        with self._clock.running():
            self.exchange.before_backward(last=True)
        self.backward()
        with self._clock.running():
            self.exchange.after_backward()
        self.update()
        with self._clock.running():
            self.exchange.after_step(self.step)
            self._is_paused = self.exchange.check_pause(self.step, requested=self._requests_pause) is not None

    def _read_totals(self) -> Totals:
        totals, clock = super()._read_totals(), self._clock
        return totals._replace(work_s=clock.work_s, waiting_s=clock.waiting_s, messages=self.exchange.counters.sent)


class AsynchronousSide(ExchangeSide):
    """An exchange whose ranks keep their own pace. All train until the last one has made its steps.

    With equally many steps on each rank, the slower one would make its last steps without a partner.
    """

    min_steps = 4

    def run_turn(self, steps: int) -> Totals:
        """Also withdraw the request to pause, which would end the next turn at once."""
        totals = super().run_turn(steps)
        self._requests_pause = False
        self.exchange.check_pause(self.step, requested=False)
        return totals

    def _warm_up(self) -> None:
        enough = self.exchange.counters.sent + WARM_MESSAGES
        for _ in range(MAX_WARM_STEPS):
            self._train_step()
            if self.exchange.counters.sent >= enough:
                return

    def _train(self, steps: int) -> None:
        comm, last_step = self.exchange.comm, self.step + steps
        while True:
            # The ranks need at least a step to agree, so the request comes one step early.
            self._requests_pause = comm.rank == comm.size - 1 and self.step + 2 >= last_step
            self._train_step()
            if self._is_paused:
                return


class DdpSide(Side):
    """torch's DistributedDataParallel."""

    def __init__(self, workload: Workload, rank: int) -> None:
        super().__init__(workload, rank)
        self.model = DistributedDataParallel(self.model, gradient_as_bucket_view=True)


class PowerSgdSide(Side):
    """DDP with torch's PowerSGD hook, at its default rank of 1."""

    def __init__(self, workload: Workload, rank: int) -> None:
        super().__init__(workload, rank)
        # The hook starts collectives from gloo's threads. With several buckets, their order could differ between ranks.
        wrapped = DistributedDataParallel(self.model, gradient_as_bucket_view=True, bucket_cap_mb=1024)
        state = PowerSGDState(None, start_powerSGD_iter=POWERSGD_START)
        wrapped.register_comm_hook(state, powerSGD_hook)
        self.model = wrapped
        self._train(POWERSGD_START + 1)
        assert state.compression_stats()[0] > 1, "the hook must compress before any step is timed"


def build_side(name: str, workload: Workload, comm: Communicator, clock: WorkClock) -> Side:
    """Build one of `SIDES`. An exchange gets nothing but its name. Collective."""
    if name in ASYNCHRONOUS:
        return AsynchronousSide(workload, comm, clock, {"name": name})
    if name in EXCHANGES:
        return ExchangeSide(workload, comm, clock, {"name": name})
    if name == "ddp":
        return DdpSide(workload, comm.rank)
    if name == "ddp_powersgd":
        return PowerSgdSide(workload, comm.rank)
    return Side(workload, comm.rank)


def start_gloo(comm: Communicator) -> None:
    """Make the ranks, which share a machine, torch's default process group. Collective."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    # The store deletes its file when the last rank is done with it.
    path = Path(tempfile.gettempdir(), f"gloo-store-{uuid.uuid4().hex}")
    store = torch.distributed.FileStore(comm.all_gather(str(path), "agree on a file")[0], comm.size)
    torch.distributed.init_process_group("gloo", store=store, rank=comm.rank, world_size=comm.size)
