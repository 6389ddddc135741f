"""The components of a run: the objects that the training loop, recovery and reporting work with."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import nn
from torch.optim import Optimizer

from structlearn.hpc.callbacks.callback_list import CallbackList
from structlearn.hpc.comm.communicator import Communicator
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.run_length import RunLength
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.data.calibration_batch import FixedBatches
from structlearn.hpc.data.dataset import PartName, Samples
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.exchange.exchange_replicas import ExchangeReplicas
from structlearn.hpc.files.checkpoints.manager import CheckpointManager
from structlearn.hpc.files.heartbeat import Heartbeat
from structlearn.hpc.files.record import RecordWriter
from structlearn.hpc.methods.changed_attributes import ChangedAttributes
from structlearn.hpc.methods.run_inputs import RunInputs
from structlearn.hpc.methods.used_values.attribute import UsedValues
from structlearn.hpc.task.metrics.metric_set import MetricSet
from structlearn.hpc.task.task import Task
from structlearn.training.core import TrainingCore


@dataclass(frozen=True)
class RunPartition:
    """What a run keeps of the shares of ``data.partition``. Both fields are empty without that key."""

    checksum: str = ""
    """Changes with any sample's rank; empty on a single rank. A resumed run rejects other shares."""
    class_counts: dict[str, list[int]] = field(default_factory=dict)
    """The columns of the record's /partition."""


class StopFlag(Protocol):
    """A flag that is set when the run has been asked to stop."""

    requested: bool


@dataclass
class Components:
    """The components of a run on one rank; ``hpc/building/components.py`` builds them."""

    config: Config
    """The run, with the chosen exchange in place of ``auto``, and with the ``steps`` that ``tokens`` take."""
    comm: Communicator
    device: torch.device
    training: TrainingCore
    """The model with its methods, which hook into the optimizer's steps."""
    model: nn.Module
    optimizer: Optimizer
    exchange: Exchange
    task: Task
    callbacks: CallbackList
    scoring_batches: FixedBatches
    """The samples on which a sparse run scores its weights; none in other runs."""
    loader: BatchLoader
    length: RunLength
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
    checkpoints: CheckpointManager
    heartbeat: Heartbeat
    stop: StopFlag
    record_file: RecordWriter
    used_values: UsedValues
    """What the run has chosen where its file left that open."""
    recorded_splits: dict[str, str]
    """The record's attributes on the samples, such as `split_sizes` and `scored_samples`."""
    metrics: MetricSet = field(default_factory=MetricSet)
    rung: int = 0
    """Number of epochs after which this attempt pauses, in a sweep with successive halving; 0: no pause."""
    example_batch: Any = None
    """``DataSet.example_batch``. Like `data`, it is stored in every checkpoint."""
    exchange_choice: dict[str, Any] | None = None
    """What ``exchange.name: auto`` has chosen (``auto_exchange/choice.py``); None if the run names its exchange."""
    measuring_s: float = 0.0
    """Seconds that this attempt has taken for that choice. They count in the column `seconds`."""
    split_sizes: str = ""
    """A message for the user on how many samples each split has."""
    split_counts: dict[str, int] = field(default_factory=dict)
    """These numbers by split, before ``evaluation.samples`` limits them. A training stream has none."""
    test_sets: Mapping[PartName, Samples] = field(default_factory=dict)
    """The named test sets, on which the selected model is scored at the end."""
    partition: RunPartition = field(default_factory=RunPartition)
    given: Config | None = None
    """The configuration as it was given; None: it is ``config``."""
    parameters: int | None = None
    """The parameters that ``tokens.per_parameter`` counts; None without that key."""
    attributes: ChangedAttributes = field(default_factory=lambda: ChangedAttributes({}, torch.device("cpu")))
    """The changed attributes of the model and of a custom loss or task. A run without custom code watches none."""

    @property
    def given_config(self) -> Config:
        """The configuration as it was given, which is the run's identity."""
        return self.given or self.config

    def connect_training(self, report: Callable[[int, str], object] | None = None) -> None:
        """Give the training core these ranks and their data, and a function that shows its messages."""
        self.training.connect(ExchangeReplicas(self.exchange), report)
        self.training.inputs = self.inputs

    @property
    def inputs(self) -> RunInputs:
        """The training data that are needed between steps."""
        return RunInputs(self.config, self.loader, self.exchange, self.task, self.scoring_batches)

    def at_rung(self, epoch: int) -> bool:
        """Return whether the run must pause after ``epoch`` finished epochs."""
        return 0 < self.rung <= epoch

    @property
    def wants_to_stop(self) -> bool:
        """Whether this rank requests a stop: after a signal, a callback's request, or a writer's error."""
        return (
            self.stop.requested
            or self.callbacks.context.stop_requested
            or self.checkpoints.failed
            or self.record_file.failed
        )

    @property
    def lr(self) -> float:
        """The current learning rate, including the factors of the schedule and of pruning."""
        pruner = self.training.pruner
        return self.training.learning_rate * (1.0 if pruner is None else pruner.factor)

    @property
    def samples_per_step(self) -> int:
        """Training samples of all ranks in one step."""
        return self.config.data.batch_size * self.config.accumulate * self.exchange.num_workers
