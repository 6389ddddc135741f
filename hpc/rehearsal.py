"""The clock that ``submit --rehearse`` puts around each part of the training loop.

The record's /profile cannot serve. In so short a run it mostly holds first calls, which compile and allocate.
"""

import json
import resource
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import torch

from structlearn.budget import StepPruner
from structlearn.hpc.balance.step_shares import StepShares
from structlearn.hpc.config.rehearsal_log import LaunchCosts, twin_marker
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.hpc.locks.atomic_write import append_line
from structlearn.hpc.loop.observer import LoopObserver
from structlearn.hpc.methods.loss_parameters import count_model_parameters
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.reporting.phase_timer import PhaseTimer
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.run_folder import REHEARSAL_LOG
from structlearn.hpc.state.components import Components
from structlearn.torch_utils.restore_state import preserve_rng_state

WARMUP_STEPS: Final = 2
"""Steps after each pause that are not timed. They choose kernels for new shapes, and use up prefetched batches."""


def build_rehearsal_engine(components: Components) -> Engine:
    """Return an engine that is timed. The twin of a rehearsed run does not pause."""
    if twin_marker(Path(components.config.run_dir)).exists():
        components = replace(components, rung=0)
    return Engine(components, RehearsalClock)


class RehearsalClock(LoopObserver):
    """Appends the loop's costs to the rehearsal's log. No timed step waits for a GPU."""

    def __init__(self, reporter: Reporter, shares: StepShares, timer: PhaseTimer) -> None:
        super().__init__(reporter, shares, timer)
        components, self.state = reporter.components, reporter.state
        counts, pruner = components.split_counts, components.training.pruner
        self._costs = LaunchCosts(
            steps_per_pass=components.loader.steps_per_epoch if "train" in counts else None,
            split_counts={part: counts[part] for part in ("valid", "test")},
            parameters=count_model_parameters(components.model),
            waiting_advice=components.loader.waiting_advice,
            max_cuts=pruner.schedule.max_cuts if isinstance(pruner, StepPruner) else 0,
            is_asynchronous=isinstance(components.exchange, AsynchronousExchange) and components.comm.size > 1,
        )
        self._warm_step = 0
        self._warm_times: list[float] = []
        self._evaluating_s = 0.0

    @property
    def _components(self) -> Components:
        return self.reporter.components

    def _now(self) -> float:
        if self._components.device.type == "cuda":
            torch.cuda.synchronize(self._components.device)
        return time.perf_counter()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Write the costs once the loop has ended. Collective."""
        initial_bytes = self._count_weight_bytes()
        yield
        costs, comm, device = self._costs, self._components.comm, self._components.device
        costs.weight_bytes = initial_bytes, self._count_weight_bytes()
        costs.selects_best = bool(self.state.record.selected_epoch)
        costs.is_last_best = self.state.record.selected_epoch == self.state.progress.epoch
        if self._warm_times:
            costs.loop_s = self._now() - self._warm_times[0]
        costs.host_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (
            1 if sys.platform == "darwin" else 1024
        )
        if device.type == "cuda":
            costs.device_bytes = torch.cuda.max_memory_allocated(device)
        ranks = comm.all_gather(asdict(costs), "gather the costs of the rehearsal")
        if comm.rank == 0:
            peaks = {key: max(rank[key] for rank in ranks) for key in ("host_bytes", "device_bytes")}
            append_line(Path(self._components.config.run_dir) / REHEARSAL_LOG, json.dumps(ranks[-1] | peaks))

    def _count_weight_bytes(self) -> int:
        weights = self._components.model.parameters()
        return sum(weight.numel() * weight.itemsize for weight in weights if weight.requires_grad)

    @contextmanager
    def training(self) -> Iterator[None]:
        """Time the steps that follow the warm-up."""
        self._warm_step = self.state.local_steps + WARMUP_STEPS
        yield
        timed = self.state.local_steps - self._warm_step
        if timed > 0:
            steps = timed + WARMUP_STEPS
            self._costs.step_s += [(self._now() - self._warm_times[-1]) / timed] * steps
            self._costs.data_s += self.timer.take()["data"] / timed * steps

    def before_step(self) -> None:
        """Start the clock once the warm-up has ended."""
        if self.shares.have_just_changed:  # a long run takes hardly any steps with the earlier ones
            self._warm_step = self.state.local_steps + WARMUP_STEPS
            self._costs.step_s, self._costs.data_s = [], 0.0
        if self.state.local_steps == self._warm_step:
            self.timer.take()
            self._warm_times.append(self._now())

    @contextmanager
    def cutting(self) -> Iterator[None]:
        """Time a cut, if there is one."""
        began, next_cut = self._now(), self._components.training.next_pause
        yield
        if self._components.training.next_pause != next_cut:
            self._costs.cut_s.append(self._now() - began)

    @contextmanager
    def ending_epoch(self) -> Iterator[None]:
        """Time the rest of an epoch's end, and note the weights' checksums. Collective."""
        began = self._time_outside_evaluations_and_checkpoints()
        yield
        self._costs.epoch_end_s.append(self._time_outside_evaluations_and_checkpoints() - began)
        checksum = state_checksum(parameter.detach() for parameter in self._components.model.parameters())
        self._costs.checksums.append(self._components.comm.all_gather(checksum, "gather the rehearsal's checksums"))

    def _time_outside_evaluations_and_checkpoints(self) -> float:
        return self._now() - self._evaluating_s - sum(self._costs.checkpoint_s)

    @contextmanager
    def evaluating(self, part: str, repeat: Callable[[], object], *, alone: bool) -> Iterator[None]:
        """Time a second, warm evaluation of the larger split, once. Collective."""
        costs, began = self._costs, self._now()
        yield
        count = costs.split_counts[part]
        if alone:
            costs.final_evaluations = self._components.exchange.num_workers
        elif count and count == max(costs.split_counts.values()) and not costs.sample_s:
            warm = self._now()
            with preserve_rng_state(self._components.model):  # each launch does this, and a twin has only one
                repeat()
            costs.sample_s = (self._now() - warm) / min(count, self._components.config.evaluation.samples or count)
        self._evaluating_s += self._now() - began

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Time a checkpoint."""
        began = self._now()
        yield
        self._costs.checkpoint_s.append(self._now() - began)
