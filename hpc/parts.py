"""The components of a run: the objects that the training loop, recovery and reporting work with."""

from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.root import Config
from structlearn.hpc.data import Batches
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.files.checkpoint import Checkpoints
from structlearn.hpc.files.heartbeat import Heartbeat
from structlearn.hpc.files.recordfile import RecordFile
from structlearn.hpc.methods.objective import Objective
from structlearn.hpc.methods.pruning import Restructuring
from structlearn.hpc.methods.watch import Watch
from structlearn.training import Training


class Stop(Protocol):
    """A flag that is set when the run has been asked to stop."""

    requested: bool


@dataclass
class Parts:
    """The components of a run on one rank; ``structlearn.hpc.run.build_components`` builds them."""

    config: Config
    comm: Communicator
    device: torch.device
    training: Training
    """The model with its methods, which hook into the optimizer's steps."""
    model: nn.Module
    optimizer: Optimizer
    exchange: Exchange
    objective: Objective
    watch: Watch
    pruning: Restructuring
    feed: Batches
    fingerprint: str
    """Checksum of the samples. A resumed run rejects different samples."""
    data: dict[str, Any]
    """Dataset metadata needed to use the model (``DataSet.about``). It is stored in every checkpoint, so that the
    model can be exported without the data.
    """
    probe: torch.Tensor | None
    """Outputs of a custom model on fixed inputs, used to detect changes to its code; on rank 0 only."""
    sources: dict[str, str]
    """A checksum of each user module."""
    checkpoints: Checkpoints
    heartbeat: Heartbeat
    stop: Stop
    record_file: RecordFile
    rung: int = 0
    """Number of epochs after which this attempt pauses, in a sweep with successive halving; 0: no pause."""

    def at_rung(self, epoch: int) -> bool:
        """Return whether the run must pause after ``epoch`` finished epochs."""
        return 0 < self.rung <= epoch

    @property
    def stopping(self) -> bool:
        """Whether this rank requests a stop: after a signal, or after a writer's error, which the stop then raises."""
        return self.stop.requested or self.checkpoints.failed or self.record_file.failed

    @property
    def lr(self) -> float:
        """The current learning rate, including the factors of the schedule and of pruning."""
        return float(self.optimizer.param_groups[0]["lr"] * self.pruning.factor)

    @property
    def samples_per_step(self) -> int:
        """Training samples of all ranks in one step."""
        return self.config.data.batch_size * self.config.accumulate * self.exchange.workers
