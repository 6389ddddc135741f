"""The training loop of ``submit --rehearse``: the ordinary one, with a clock around each of its parts.

The record's /profile cannot serve. In so short a run it mostly holds first calls, which compile and allocate.
"""

import json
import resource
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

import torch

from structlearn.budget import StepPruner
from structlearn.hpc.config.rehearsal_log import LaunchCosts, twin_marker
from structlearn.hpc.data.loading.batch_loader import Batch
from structlearn.hpc.engine import Engine
from structlearn.hpc.exchange import Pause
from structlearn.hpc.exchange.asynchronous_base import AsynchronousExchange
from structlearn.hpc.locks.atomic_write import append_line
from structlearn.hpc.methods.torch_state import state_checksum
from structlearn.hpc.reporting.progress_display import ProgressDisplay
from structlearn.hpc.run_folder import REHEARSAL_LOG
from structlearn.hpc.state.components import Components
from structlearn.hpc.task.score import Score
from structlearn.torch_utils.restore_state import preserve_rng_state

WARMUP_STEPS: Final = 2
"""Steps after each pause that are not timed. They choose kernels for new shapes, and use up prefetched batches."""


class RehearsalEngine(Engine):
    """Trains as :class:`Engine` does, and appends its costs to the rehearsal's log. No timed step waits for a GPU."""

    def __init__(self, components: Components) -> None:
        if twin_marker(Path(components.config.run_dir)).exists():
            components = replace(components, rung=0)
        super().__init__(components)
        counts, pruner = components.split_counts, components.training.pruner
        self._costs = LaunchCosts(
            steps_per_pass=components.loader.steps_per_epoch if "train" in counts else None,
            split_counts={part: counts[part] for part in ("valid", "test")},
            parameters=sum(parameter.numel() for parameter in components.model.parameters()),
            max_cuts=pruner.schedule.max_cuts if isinstance(pruner, StepPruner) else 0,
            is_asynchronous=isinstance(components.exchange, AsynchronousExchange) and components.comm.size > 1,
        )
        self._warm_step = 0
        self._warm_times: list[float] = []
        self._evaluating_s = 0.0

    def _now(self) -> float:
        if self.components.device.type == "cuda":
            torch.cuda.synchronize(self.components.device)
        return time.perf_counter()

    def run(self, display: ProgressDisplay) -> str:
        """Train, then write the costs. Collective."""
        initial_bytes = self._count_weight_bytes()
        final_state = super().run(display)
        costs, comm, device = self._costs, self.components.comm, self.components.device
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
            append_line(Path(self.components.config.run_dir) / REHEARSAL_LOG, json.dumps(ranks[-1] | peaks))
        return final_state

    def _count_weight_bytes(self) -> int:
        weights = self.components.model.parameters()
        return sum(weight.numel() * weight.itemsize for weight in weights if weight.requires_grad)

    def _train_until_pause(self, batches: Iterator[Batch]) -> Pause:
        self._warm_step = self.state.local_steps + WARMUP_STEPS
        pause = super()._train_until_pause(batches)
        timed = self.state.local_steps - self._warm_step
        if timed > 0:
            steps = timed + WARMUP_STEPS
            self._costs.step_s += [(self._now() - self._warm_times[-1]) / timed] * steps
            self._costs.data_s += self._timer.take()["data"] / timed * steps
        return pause

    def _train_step(self, batches: Iterator[Batch]) -> None:
        if self._shares.have_just_changed:  # a long run takes hardly any steps with the earlier ones
            self._warm_step = self.state.local_steps + WARMUP_STEPS
            self._costs.step_s, self._costs.data_s = [], 0.0
        if self.state.local_steps == self._warm_step:
            self._timer.take()
            self._warm_times.append(self._now())
        super()._train_step(batches)

    def _cut_if_due(self, *, ends_level: bool) -> None:
        began, next_cut = self._now(), self.components.training.next_pause
        super()._cut_if_due(ends_level=ends_level)
        if self.components.training.next_pause != next_cut:
            self._costs.cut_s.append(self._now() - began)

    def _end_epoch(self) -> None:
        began = self._time_outside_evaluations_and_checkpoints()
        super()._end_epoch()
        self._costs.epoch_end_s.append(self._time_outside_evaluations_and_checkpoints() - began)
        checksum = state_checksum(parameter.detach() for parameter in self.components.model.parameters())
        self._costs.checksums.append(self.components.comm.all_gather(checksum, "gather the rehearsal's checksums"))

    def _time_outside_evaluations_and_checkpoints(self) -> float:
        return self._now() - self._evaluating_s - sum(self._costs.checkpoint_s)

    def _evaluate(self, part: Any, *, alone: bool = False) -> Score:
        costs, began = self._costs, self._now()
        score = super()._evaluate(part, alone=alone)
        count = costs.split_counts[part]
        if alone:
            costs.final_evaluations = self.components.exchange.num_workers
        elif count and count == max(costs.split_counts.values()) and not costs.sample_s:
            warm = self._now()
            with preserve_rng_state(self.components.model):  # each launch does this, and a twin has only one
                super()._evaluate(part)
            costs.sample_s = (self._now() - warm) / min(count, self.components.config.evaluation.samples or count)
        self._evaluating_s += self._now() - began
        return score

    def _save_checkpoint(self, *, wait: bool = True) -> None:
        began, last_saved = self._now(), self.state.last_saved
        super()._save_checkpoint(wait=wait)
        if self.state.last_saved != last_saved:
            self._costs.checkpoint_s.append(self._now() - began)
