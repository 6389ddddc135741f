"""A run's trained model, loaded for inference: on a GPU if there is one."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc import data
from structlearn.hpc.accelerator.gpu_check import default_device
from structlearn.hpc.building.data_recognition import recognize_run_data
from structlearn.hpc.config.checks.metric_checks import metric_problems
from structlearn.hpc.config.data_files.plain_text import EncodingError
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import DataConfig, InMemoryImages
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.metrics import MetricConfig, recorded_name
from structlearn.hpc.config.user_code import describe_user_error
from structlearn.hpc.data import BatchLoader, ReadLimits
from structlearn.hpc.data.chance_matches import exceeds_chance, exceeds_own_repeats
from structlearn.hpc.data.conversions import Conversions
from structlearn.hpc.data.corrected_reading import CORRECTED_READING, check_names_decoded_alike, describe_misfit
from structlearn.hpc.data.custom.class_names import KEPT_CLASSES_KEY
from structlearn.hpc.data.dataset import DataSet, Samples, fingerprints_match
from structlearn.hpc.data.field_layout import TARGET_AXIS_KEY
from structlearn.hpc.data.image_preprocessing import ImagePreprocessing, sample_shape
from structlearn.hpc.data.other_shapes import Shape, pair_shapes, trying_model
from structlearn.hpc.data.sample_history import SampleHistory, SampleRole, sample_keys
from structlearn.hpc.data.split_facts import COPIES_KEY
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.data.trees.batcher import sole_input
from structlearn.hpc.data.trees.part_collates import SOFT_LABELS_KEY
from structlearn.hpc.data.trees.stream_search import NOT_FOUND_NOTE
from structlearn.hpc.machine.cores_and_mpi import count_cpu_cores
from structlearn.hpc.methods.changed_attributes import load_attributes, owners_in
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.methods.pretrained import data_inheritance
from structlearn.hpc.methods.scored_regularizers import parameter_state_hooks
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.object_names import using_objects
from structlearn.hpc.task.metrics.positive_class import check_positive_class
from structlearn.hpc.task.plain_loss import LOSS_FACTS_KEY, LossFacts
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.task.task import Task
from structlearn.hpc.task.task_setup import TaskData, build_task
from structlearn.methods.method import Task as TaskKind
from structlearn.tasks.batch_tree import Batch, map_tensors
from structlearn.torch_utils.restore_state import preserve_rng_state, use_buffer_copies


class TrainedModel:
    """The final model of a finished run.

    Args:
        run_dir: the run's folder; it is not modified.
        device: where the model runs; None: on a GPU if there is one.
        size: one of the run's `pruning.sizes`; None: the last.
        last_epoch: as in `load_finished_run`.

    Attributes:
        run_dir: the run's folder.
        finished: the loaded run, which shares its model with this object.
        config: the run's configuration.
        about: metadata of the training data.
        scaler: standardizes regression targets as in training. The model's outputs are standardized, too.
        fingerprint: checksum of the training samples.
        keep_eval: names of the modules that were in evaluation mode throughout training.
        metric_modes: the direction of each metric with which it has been scored; None if that is unknown.
        metric_origins: the key of the configuration that has computed each of these.
        scored_training_samples: for each scored split of other data, how many of its samples were trained on.

    Raises:
        RunError: the run has not ended, or its checkpoints are damaged.
        ConfigError: there is no run.
    """

    def __init__(
        self,
        run_dir: Path,
        device: torch.device | None = None,
        size: float | str | None = None,
        *,
        last_epoch: bool = False,
    ) -> None:
        self.finished = finished = load_finished_run(run_dir, plain=False, size=size, last_epoch=last_epoch)
        for text in finished.skipped_checkpoints:
            print_notice(text)
        self.config, self.about, self.scaler = finished.config, finished.data, finished.scaler
        self.device = device or default_device()
        self.model = finished.model.to(self.device)
        if self.device.type != "cpu":  # `to` does not move tensors in plain attributes
            load_attributes(finished.owners, finished.attributes, self.device)
        if self.config.compute.channels_last and finished.attached:
            # `variational` draws in the order of memory, so only the run's layout repeats its scores.
            self.model.to(memory_format=torch.channels_last)
        for hook in parameter_state_hooks(self.model, finished.attached):
            hook.after_move()
        self.fingerprint, self.keep_eval = finished.fingerprint, finished.keep_eval
        self.run_dir = run_dir
        self.metric_modes: dict[str, str | None] = {}
        self.metric_origins: dict[str, str] = {}
        self.scored_training_samples: dict[str, int] = {}

    @property
    def loss_facts(self) -> LossFacts | None:
        """What the run has found of a custom loss that got the outputs untouched; None if it had no such loss."""
        return LossFacts(**self.about[LOSS_FACTS_KEY]) if LOSS_FACTS_KEY in self.about else None

    @property
    def output_kind(self) -> TaskKind:
        """The task whose targets the outputs are known to predict; else `custom`."""
        if self.config.task is not None:
            return "custom"
        kind: TaskKind = self.about["task"]
        return kind if self.loss_facts is None else self.loss_facts.scored_as

    def remove_regularizers(self, command: str, *, quiet: bool = False) -> None:
        """Leave the model with ordinary weights, for a command that needs them, and say what that changes."""
        self.finished = self.finished.without_regularizers()
        if not quiet:
            for change in self.finished.changes:
                print_notice(f"{self.run_dir}: the model that {command} measures {change}")

    def add_metrics(self, metrics: Sequence[MetricConfig]) -> None:
        """Score with these metrics, too; each replaces the run's of its name. Raises ConfigError if one is unsuited."""
        if not metrics:
            return
        if problems := list(metric_problems(replace(self.config, metrics=tuple(metrics)))):
            raise ConfigError(problems)
        names = {recorded_name(metric) for metric in metrics}
        kept = [metric for metric in self.config.metrics if recorded_name(metric) not in names]
        self.config = replace(self.config, metrics=(*metrics, *kept))
        check_positive_class(self.config, self.about["task"], self.about["labels"], exempt=self.finished.config.metrics)

    def task(self, batch: Batch | None = None) -> Task:
        """Return the task that calls and scores the model as the run did.

        Args:
            batch: a batch on the device, to try the task on; None: the one that the run has stored, if any.
        """
        if not self.finished.has_trial_batch:
            return self._build_task(self.config, None)
        batch = self.to_device(self.finished.batch) if batch is None else batch
        return self._build_task(self.config, batch)

    def prediction_task(self) -> Task:
        """Return the task without its loss, which needs no targets."""
        return self._build_task(replace(self.config, loss=None), None)

    def tensor_task(self, command: str) -> SupervisedTask:
        """Return the task for a command that needs pairs of tensors. Raises ConfigError if the run has others."""
        finished, is_tensor = self.finished, False
        takes_rows = self.loss_facts is None or self.loss_facts.takes_rows
        if finished.batch is None and self.config.task is None and takes_rows:
            is_tensor = isinstance(self._example_output(), torch.Tensor | None)
        if not is_tensor:
            raise ConfigError(
                f"{self.run_dir}: {command} needs a model from one tensor to one tensor, with (inputs, targets) "
                f"samples by index and no custom task; evaluate, predict and export work for this run"
            )
        task = self.task()
        assert isinstance(task, SupervisedTask)
        return task

    def _example_output(self) -> Any:
        """Return the model's output for zeros; None if it does not take them."""
        with suppress(Exception), torch.no_grad(), use_buffer_copies(self.model), preserve_rng_state(self.device):
            return self.model(self.finished.example.to(self.device, copy=True))
        return None

    def _build_task(self, config: Config, batch: Batch | None) -> Task:
        finished, get_batch = self.finished, None if batch is None else lambda: batch
        about = TaskData(self.about["task"], self.about["outputs"], self.scaler, get_batch)
        about = about._replace(field_axis=self.about.get(TARGET_AXIS_KEY))
        about = about._replace(has_soft_labels=SOFT_LABELS_KEY in self.about, loss_facts=self.loss_facts)
        with using_objects(finished.objects):
            task = build_task(config, about, self.model, finished.call, finished.regularizers)
        load_attributes(owners_in(task.user_object, "task"), finished.attributes, self.device)
        task.load_state_dict(finished.task_state)
        return task

    def to_device(self, batch: Batch) -> Batch:
        """Return a batch on the model's device."""
        return map_tensors(lambda each: each.to(self.device), batch)

    def other_shape(self, samples: Samples) -> Shape | None:
        """Return the shape of the first sample's inputs, if they are one array and training had another."""
        shapes = pair_shapes(samples)
        return shapes[0] if shapes and shapes[0] != sample_shape(self.about) else None

    def trying_shape(self, shape: Shape, what: str) -> AbstractContextManager[None]:
        """Turn errors on samples of another shape into a ConfigError. Only the model can tell if it takes them."""
        return trying_model(f"{what}, which have the shape {shape} where training had {sample_shape(self.about)},")

    @contextmanager
    def reporting_errors(self, what: str) -> Iterator[None]:
        """Turn the errors of a user's model on samples that were not checked before into a RunError."""
        try:
            yield
        except RunError, OSError, MemoryError:
            raise
        except Exception as error:
            advice = "give samples like those that it was trained on"
            if self.config.task is not None:
                advice += ", or give the task a method predict(model, batch) that calls it"
            raise RunError(
                f"model.name: {self.config.model.name} fails on {what}: {describe_user_error(error)}; {advice}"
            ) from error

    @property
    def read_limits(self) -> ReadLimits:
        """The run's limits on reading trees and streams."""
        return ReadLimits(
            self.config.compute.deadline_s,
            self.config.evaluation.samples,
            sizes_model=KEPT_CLASSES_KEY not in self.about,
            keeps_float64=self.conversions.keeps_float64,
        )

    @property
    def conversions(self) -> Conversions:
        """What the run has converted in its samples."""
        return Conversions.from_metadata(self.about)

    @property
    def evaluation_batch_size(self) -> int | None:
        """The run's ``evaluation.batch_size``, where batches matter: to padding, random masks or a task's means."""
        return self.config.evaluation.batch_size if self.finished.has_trial_batch else None

    def data(self, config: DataConfig) -> DataSet | None:
        """Return the run's samples with their original split; None if ``config`` yields different samples.

        Raises:
            EncodingError: the model knows their names as another encoding has them.
            RunError: the run may take other samples than its own, but these do not suit its model.
        """
        inherited, labels = data_inheritance.load_inheritance(self.run_dir), self.about["labels"]
        zca = None if self.finished.preprocessing is None else self.finished.preprocessing.zca
        prior = replace(inherited, resumed=True, classes=labels, zca=zca, outputs=len(labels), recorded=self.about)
        with using_objects(self.finished.objects):
            found = data.load_dataset(config, self.config.seed, prior, check_files=False, limits=self.read_limits)
        found = recognize_run_data(found, self.run_dir, lambda: self.fingerprint)
        if NOT_FOUND_NOTE in found.notes:
            print_notice(NOT_FOUND_NOTE)
        check_names_decoded_alike(config, {"labels": found.labels, **found.details}, self.about)
        if fingerprints_match(found.fingerprint(), self.fingerprint):
            return found
        if not self.finished.samples_may_differ or config != self.config.data:
            return None
        if cause := describe_misfit(config, found.metadata(), self.about, is_tree=found.example_batch is not None):
            raise RunError(
                f"data: the samples of {config.name} are not those that the run was trained on: {cause}; put the data "
                f"back, or train again in a new run_dir"
            )
        print_notice(f"{self.run_dir}: structlearn {CORRECTED_READING}")
        return found

    def original_data(self, advice: str) -> DataSet:
        """Return :meth:`data` as the run configures them. Raises RunError, with `advice`, if they have changed."""
        config = self.config.data
        try:
            dataset = self.data(config)
        except EncodingError as error:  # not every command takes the key
            raise ConfigError(f"{error}. You may set the key in {self.run_dir / CONFIG_FILE}") from None
        if dataset is None:
            raise RunError(f"data: the samples of {config.name} are not those that the run was trained on; {advice}")
        if isinstance(config, InMemoryImages | ImageFolders):  # the model may have stated its normalization
            return dataset.with_scaling(torch.tensor(self.about["mean"]), torch.tensor(self.about["std"]))
        return dataset

    @cached_property
    def history(self) -> SampleHistory | None:
        """The samples that the weights have seen, also in earlier runs; None if they are not known."""
        return data_inheritance.sample_history(self.run_dir, self.about, self.config, self.config.data)

    def trained_on(self, samples: Samples) -> npt.NDArray[np.bool_]:
        """Return a mask of the samples that the weights were trained on; all False if that cannot be known."""
        history, has_copies = self.history, COPIES_KEY in self.about
        if history is None or not (has_copies or history.identifies_samples):
            return np.zeros(len(samples), np.bool_)
        keys, trained = sample_keys(samples), history.keys[history.roles == SampleRole.TRAIN]
        found = np.isin(keys, trained)
        if has_copies or not found.any() or exceeds_own_repeats(found.mean(), trained):
            return found
        is_text = self.config.data.facts.inputs == "tokens"  # any two texts share a few phrases
        return found & (not is_text and exceeds_chance(found.mean(), len(trained), samples, keys))

    def batches(self, samples: Samples, config: DataConfig, scaler: TargetScaler | None = None) -> Iterator[Batch]:
        """Yield batches of samples in order, normalized as in training.

        Args:
            samples: any samples of the form of the training samples. Their size may differ.
            config: the section ``data`` that names them.
            scaler: standardizes their targets; None: leave them unchanged.
        """
        about: Any = self.about
        mean, std = torch.tensor(about["mean"]), torch.tensor(about["std"])
        if isinstance(config, ImageFolders) and about.get("input_range") in {"bytes/255", "unit"}:
            mean, std = 255 * mean, 255 * std  # files are decoded from 0 to 255, but training had arrays from 0 to 1
        preprocessing = self.finished.preprocessing
        if preprocessing is not None:  # it follows the loader, which may be that of any kind of data
            mean, std = torch.zeros_like(mean), torch.ones_like(std)
        other_shape = self.other_shape(samples)
        dataset = DataSet(
            config.name, about["task"], samples, samples, samples, other_shape or sample_shape(about), about["outputs"],
            mean, std, tuple(about["labels"]), about["input_type"], details=self.conversions.metadata(), scaler=scaler,
        )  # fmt: skip
        config = replace(config, batch_size=min(config.batch_size, len(samples)), placement="host")
        loader = self.loader(dataset, config)
        # Larger samples may need the run's batch size to fit into memory.
        size = self.config.evaluation.batch_size if other_shape else self.evaluation_batch_size
        batches = loader.evaluation_batches("test", whole=True, batch_size=size)
        if preprocessing is None:
            return batches
        return map(partial(_preprocess_batch, preprocessing.to(self.device)), batches)

    def loader(self, dataset: DataSet, config: DataConfig, seed: int = 0) -> BatchLoader:
        """Return a loader for the model's device, which uses all cores of this process."""
        return data.build_loader(
            dataset, config, self.device, seed=seed, rank=0, world_size=1, cores=count_cpu_cores(),
            deadline_s=self.config.compute.deadline_s,
        )  # fmt: skip


def _preprocess_batch(preprocessing: ImagePreprocessing, batch: Batch) -> Batch:
    images = sole_input(batch)
    try:
        return map_tensors(lambda tensor: preprocessing(tensor) if tensor is images else tensor, batch)
    except ValueError as error:
        raise ConfigError(f"data: {error}, as in training") from None
