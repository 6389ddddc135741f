"""The training inputs that a run gives the training core between steps. They are the run's first batches."""

import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

from torch import nn

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.weight_averaging import Swa
from structlearn.hpc.data import BatchLoader
from structlearn.hpc.data.calibration_batch import FixedBatches
from structlearn.hpc.exchange import Exchange
from structlearn.hpc.task.task import Task
from structlearn.hpc.task.task_setup import saliency_criterion
from structlearn.interfaces.averaging_optimizer import BATCH_NORM_SAMPLES
from structlearn.interfaces.replicas import Replicas
from structlearn.interfaces.weight_average import WeightAverage
from structlearn.methods.unit_pruning import UnitPruning
from structlearn.structure.unit_merging import MERGING_SAMPLES
from structlearn.tasks.batch_tree import Batch
from structlearn.torch_utils.batch_norm_statistics import (
    pool_batch_norm_statistics,
    recompute_batch_norm_statistics,
    tracking_batch_norms,
)
from structlearn.torch_utils.example_inputs import call_with_arguments, example_arguments
from structlearn.torch_utils.restore_state import preserve_values
from structlearn.training.core import TrainingCore
from structlearn.training.training_inputs import ScoringData


@dataclass
class RunInputs:
    """The :class:`~structlearn.training.training_inputs.TrainingInputs` of one rank of a run."""

    config: Config
    loader: BatchLoader
    exchange: Exchange
    task: Task
    scoring_batches: FixedBatches

    def replay(self, model: nn.Module) -> int:
        """Call the model on the first batches of a single rank, and return their number."""
        parts = self.config.accumulate
        count = parts * math.ceil(MERGING_SAMPLES / (parts * self.config.data.batch_size))
        for batch in self.loader.for_rank(0, 1).unaugmented_batches(count):
            call_with_arguments(model, example_arguments(model, self.scoring_batches.inputs(batch)))
        return count

    def fit_statistics(self, average: WeightAverage, replicas: Replicas) -> None:
        """Recompute the BatchNorm statistics on the batches of all ranks. Collective.

        `ema` averages them instead, except under ``data.grow``, where its average remembers smaller images.
        """
        config, data = self.config, self.config.data
        if average.in_optimizer:
            samples = BATCH_NORM_SAMPLES
        elif config.swa is not None or (isinstance(data, ImageFolders) and data.grow is not None):
            samples = (config.swa or Swa()).samples
        else:
            return
        self._recompute_statistics(average.model, samples, average.frozen, replicas)

    @contextmanager
    def statistics_under_penalty(self, training: TrainingCore, frozen: Collection[str]) -> Iterator[None]:
        """Within the block, give a model on its way to a `target` the BatchNorm statistics of its weights. Collective.

        The penalty can shrink weights faster than running statistics follow: ScaLP under Alrao scored 13 % with those,
        and 90 % with these. Such a model is too large to be selected, and training continues with its own statistics.
        """
        is_penalized = isinstance(training.unit_removal, UnitPruning) and training.cuts.is_above_size
        is_averaged = training.average is not None and training.average.is_due
        if not is_penalized or is_averaged:
            yield
            return
        norms = tracking_batch_norms(training.model).values()
        with preserve_values(buffer for norm in norms for buffer in (norm.running_mean, norm.running_var)):
            replicas = training.replicas.to("measure the statistics of the penalized weights")
            self._recompute_statistics(training.model, BATCH_NORM_SAMPLES, frozen, replicas)
            yield

    def _recompute_statistics(
        self, model: nn.Module, samples: int, frozen: Collection[str], replicas: Replicas
    ) -> None:
        batches = self._first_batches(math.ceil(samples / (self.config.data.batch_size * self.exchange.num_workers)))
        recompute = partial(recompute_batch_norm_statistics, model, batches, frozen=frozen, forward=self.task.run_model)
        with self.exchange.batch_norms.synchronizing(model):
            if self.config.data.partition is None:
                recompute(total=replicas.all_reduce)
            else:  # the means of the ranks' shares differ
                recompute()
                pool_batch_norm_statistics(model, replicas.all_reduce, has_data=self.exchange.is_worker)

    def _first_batches(self, count: int) -> Iterator[Batch]:
        if not self.exchange.is_worker:
            return
        if isinstance(self.config.data, ImageFolders):  # as in evaluation: at full size, without zoom or mixing
            yield from self.loader.unaugmented_batches(count)
        else:
            yield from islice(self.loader.epoch_batches(0), count)

    def scoring_data(self, replicas: Replicas) -> ScoringData:
        """Return this rank's shard of the batches, which are the same for any number of ranks."""
        batches = self.scoring_batches
        example, _ = next(iter(batches))
        shard = replace(batches, indices=batches.indices[replicas.rank :: replicas.size])
        return ScoringData(shard, saliency_criterion(self.task), example)
