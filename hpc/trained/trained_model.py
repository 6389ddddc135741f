"""A run's trained model, loaded for inference: on a GPU if there is one."""

import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from structlearn.hpc import data
from structlearn.hpc.accelerator.gpu_check import default_device
from structlearn.hpc.config.sections.data import DataConfig
from structlearn.hpc.console import print_line
from structlearn.hpc.data.dataset import DataSet, Samples, fingerprints_match
from structlearn.hpc.data.loading.batch_loader import Batch
from structlearn.hpc.data.sample_history import SampleRole, sample_keys
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.pretrained import data_inheritance
from structlearn.hpc.task.supervised import SupervisedTask


class TrainedModel:
    """The final model of a finished run.

    Args:
        run_dir: the run's folder; it is not modified.
        device: where the model runs; None: on a GPU if there is one.

    Attributes:
        finished: the loaded run, which shares its model with this object.
        config: the run's configuration.
        about: metadata of the training data.
        scaler: standardizes regression targets as in training. The model's outputs are standardized, too.
        fingerprint: checksum of the training samples.
        keep_eval: names of the modules that were in evaluation mode throughout training.

    Raises:
        RunError: the run has not ended, or its checkpoints are damaged.
        ConfigError: there is no run.
    """

    def __init__(self, run_dir: Path, device: torch.device | None = None) -> None:
        self.finished = finished = load_finished_run(run_dir, plain=False)
        for text in finished.skipped_checkpoints:
            print_line(f"structlearn: {text}", sys.stderr)
        self.config, self.about, self.scaler = finished.config, finished.data, finished.scaler
        self.device = device or default_device()
        self.model = finished.model.to(self.device)
        self.fingerprint, self.keep_eval = finished.fingerprint, finished.keep_eval
        self._run_dir = run_dir

    def objective(self, criterion: Callable[..., torch.Tensor] | None = None) -> SupervisedTask:
        """Return the objective that calls and scores the model as the run did.

        Args:
            criterion: the run's custom loss, if it has one.
        """
        return SupervisedTask(
            self.about["task"],
            self.device,
            getattr(torch, self.config.compute.precision),
            self.about["outputs"],
            deviation=None if self.scaler is None else self.scaler.std.to(self.device),
            criterion=criterion,
        )

    def data(self, config: DataConfig) -> DataSet | None:
        """Return the run's samples with their original split; None if ``config`` yields different samples."""
        inherited, labels = data_inheritance.load_inheritance(self._run_dir), self.about["labels"]
        prior = data.PriorTraining(inherited, resumed=True, classes=labels)
        found = data.load_dataset(config, self.config.seed, prior, check_files=False)
        return found if fingerprints_match(found.fingerprint(), self.fingerprint) else None

    def count_trained_on(self, samples: Samples) -> int:
        """Return how many of these samples the weights were trained on; 0 if that cannot be known."""
        history = data_inheritance.sample_history(self._run_dir, self.about, self.config, self.config.data)
        if history is None or not history.identifies_samples:
            return 0
        return int((history.roles_of(sample_keys(samples)) == SampleRole.TRAIN).sum())

    def batches(self, samples: Samples, config: DataConfig, scaler: TargetScaler | None = None) -> Iterator[Batch]:
        """Yield batches of samples in order, normalized as in training.

        Args:
            samples: any samples of the same form as the training samples.
            config: the section ``data`` that names them.
            scaler: standardizes their targets; None: leave them unchanged.
        """
        about: Any = self.about
        dataset = DataSet(
            config.name, about["task"], samples, samples, samples, tuple(about["input_shape"]), about["outputs"],
            torch.tensor(about["mean"]), torch.tensor(about["std"]), tuple(about["labels"]),
            about.get("input_type", "int64" if about["task"] == "sequence" else "float32"), scaler=scaler,
        )  # fmt: skip
        config = replace(config, batch_size=min(config.batch_size, len(samples)), placement="host")
        loader = data.build_loader(dataset, config, self.device, seed=0, rank=0, world_size=1, cores=count_cpu_cores())
        return loader.evaluation_batches("test", whole=True)
