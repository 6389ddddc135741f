"""The samples that a trained model is scored on, the run's held-out ones or other data, and its scores on them."""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.hpc import data as datasets
from structlearn.hpc.config.data_files.plain_text import EncodingError
from structlearn.hpc.config.loading import config_to_dict, validate_config
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.hpc.config.python_values import GivenObject
from structlearn.hpc.config.sections.data import COLLATE_KEYS, CustomData, DataConfig, InMemoryImages
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.config.sections.named_unions import section_names, section_types
from structlearn.hpc.config.user_input import normalize_input
from structlearn.hpc.data.conversions import CONVERT_ALL, Conversions
from structlearn.hpc.data.data_object import name_data
from structlearn.hpc.data.dataset import SET_PREFIX, DataSet, PartName, RawDataset, Samples, TensorSamples, split_of
from structlearn.hpc.data.image_preprocessing import ImageSteps, sample_shape
from structlearn.hpc.data.input_conversion import input_converter, trained_input_range
from structlearn.hpc.data.other_shapes import check_given_inputs, check_target_shape, pair_shapes
from structlearn.hpc.data.overlap_refusal import refuse_overlap
from structlearn.hpc.data.reading.lazy_rows import map_rows
from structlearn.hpc.data.reading.rng import seeded_global_rngs
from structlearn.hpc.data.sample_probes import has_trained_inputs
from structlearn.hpc.data.scored_samples import scored_samples_checksum
from structlearn.hpc.data.stratified_sampling import Indices
from structlearn.hpc.data.trees.batcher import is_tensor_pair
from structlearn.hpc.data.trees.stream import StreamSamples
from structlearn.hpc.data.trees.stream_split import read_evaluation_stream, refuse_sorted_start
from structlearn.hpc.images.file_scan import format_some
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.object_names import DATA_NAME, using_objects
from structlearn.hpc.task.metrics.metric_set import build_metrics
from structlearn.hpc.task.plain_loss import RowLossTask, TreeLossTask
from structlearn.hpc.task.supervised import SupervisedTask
from structlearn.hpc.task.task import Task
from structlearn.hpc.trained.scoring_progress import ScoringProgress
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, split_batch, with_targets
from structlearn.tasks.model_call import ForwardFn
from structlearn.torch_utils.seeding import seed_for


@dataclass(frozen=True)
class ScoredSplit:
    """The validation or test samples for one model.

    Attributes:
        network: the model.
        name: `valid`, `test`, or the part of a named test set.
        samples: the samples, encoded as in its training.
        config: the section ``data`` that names them.
        positions: the index of each sample in the data, which does not depend on the seed.
        is_held_out: whether they are the run's own, not other data.
        classes: the model's index for each class of other data; None: they are numbered alike.
    """

    network: TrainedModel
    name: PartName
    samples: Samples
    config: DataConfig
    positions: Indices
    is_held_out: bool
    classes: Tensor | None = None

    @property
    def test_set(self) -> str:
        """The name of the test set; empty for `valid` and `test`."""
        return self.name.removeprefix(SET_PREFIX) if self.name.startswith(SET_PREFIX) else ""

    def column(self, metric: str) -> str:
        """Return the key of a score on these samples, such as `test_loss` or `test_loss_on_fine`."""
        return f"{split_of(self.name)}_{metric}{self._suffix}"

    def own_scores(self, scores: Mapping[str, Any]) -> dict[str, Any]:
        """Return those of a model's scores that are on these samples, by metric."""
        prefix, suffix = f"{split_of(self.name)}_", self._suffix
        own = (key for key in scores if key.startswith(prefix) and key.endswith(suffix))
        return {key.removeprefix(prefix).removesuffix(suffix): scores[key] for key in own}

    @property
    def _suffix(self) -> str:
        return f"_on_{self.test_set}" if self.test_set else ""

    def at(self, positions: Indices) -> ScoredSplit:
        """Return the samples at some of the `positions`."""
        if np.array_equal(positions, self.positions):
            return self
        order = np.argsort(self.positions)
        index = order[np.searchsorted(self.positions, positions, sorter=order)]
        config = self.config.without_carry()
        return replace(self, samples=self.samples.select(torch.from_numpy(index)), config=config, positions=positions)

    def trained_mask(self) -> npt.NDArray[np.bool_]:
        """Return which samples of other data were trained on. Raises ConfigError if some were, but not known which."""
        trained, history = self.network.trained_on(self.samples), self.network.history
        if history is None or trained.all():
            return trained
        if has_trained_inputs(history, self.at(self.positions[~trained]).samples):
            fault = (
                f"data: some of these {self.name} samples were trained on, and cannot be left out, since those of a "
                f"large Dataset are known only by their indices"
            )
            print_notice(refuse_overlap(self.config, fault, "give other samples, or a Subset of the run's Dataset"))
        return trained

    def batches(self) -> Iterator[Batch]:
        """Yield the batches, with targets as the loss takes them."""
        batches = self.network.batches(self.samples, self.config, self.network.scaler)
        return _renumber_batches(batches, self.classes, self.config, self.network.about["task"])

    def checksum(self) -> str:
        """Return the checksum of the samples, as the record's attribute `scored_samples` has it."""
        return scored_samples_checksum(self.name, self.samples, self.positions, self.config, self.network.about)

    def task(self) -> Task:
        """Return the run's task, set up for these samples."""
        network = self.network
        with self._evaluating():
            # A stored batch has only stand-ins for the user's classes.
            needs_batch = network.finished.has_trial_batch and (
                network.finished.batch is None or network.conversions != CONVERT_ALL
            )
            return network.task(next(self.batches()) if needs_batch else None)

    def score(self, model: ForwardFn, task: Task, progress: ScoringProgress | None = None) -> dict[str, Any]:
        """Return the scores of the model, or of a function in its place, under keys such as `test_loss`."""
        network = self.network
        with self._evaluating():
            metrics = build_metrics(network.config, task, network.scaler, network.about["labels"])
            score = (progress or ScoringProgress()).evaluate(model, self.batches(), task, self.name, metrics)
        network.metric_modes.update(metrics.modes)
        network.metric_origins.update(metrics.origins)
        numbers = {"samples": len(self.samples), **score.by_name()}
        if network.config.loss is None:  # it is the loss itself
            del numbers["task_loss"]
        return {self.column(key): value if math.isfinite(value) else None for key, value in numbers.items()}

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        network = self.network
        with using_objects(network.finished.objects), ExitStack() as stack:
            if (shape := network.other_shape(self.samples)) is not None:
                stack.enter_context(network.trying_shape(shape, f"data: the samples of {self.name!r}"))
            elif isinstance(self.config, CustomData) or network.finished.has_trial_batch:
                stack.enter_context(network.reporting_errors(f"the {self.name} samples"))
            if network.finished.has_trial_batch:  # a VAE draws in evaluation, too
                stack.enter_context(seeded_global_rngs(seed_for(network.config.seed, "forward")))
            yield


def task_of_outputs(task: Task) -> SupervisedTask:
    """Return a task that scores outputs. An ensemble or a file does not compute a loss of its own, as a model may."""
    if isinstance(task, SupervisedTask):
        return task
    if isinstance(task, TreeLossTask):
        return RowLossTask(task.kind, task.device, task.precision, task.outputs, call=task.call, facts=task.facts)
    return SupervisedTask(task.kind, task.device, task.precision, task.outputs, call=task.call)


def splits_to_score(
    network: TrainedModel, data: Mapping[str, Any] | None = None, *, quiet: bool = False
) -> list[ScoredSplit]:
    """Return the splits that a model is scored on. None of them is empty.

    Args:
        network: the model.
        data: keys of the section `data` that differ from the run's.
        quiet: do not print the reader's notes on other data.
    """
    data = _named_objects(network, data or {})
    config = _data_section(network, data)
    if isinstance(config, CustomData) and getattr(network.config.data, "encode_targets", False):
        config = replace(config, encode_targets=True)  # another `name` resets the other keys
    try:
        run_data = network.data(config)
    except (ConfigError, RunError) as error:
        if not data or isinstance(error, EncodingError):
            raise
        run_data = None  # too few to be split, say
    if run_data is not None and (not data or _has_same_encoding(run_data, network.about)):
        assert run_data.split is not None
        if data and not quiet and "test" in run_data.own_draws.keys() - run_data.published:
            print_notice(
                "data: these samples vary at random, and have the number and the targets of the run's own. They are "
                "taken for those, so only the held-out ones are scored; to score all, give them as the split test"
            )
        splits = [
            ScoredSplit(network, name, part, config, np.asarray(positions), is_held_out=True)
            for (name, part), positions in zip(run_data.parts().items(), run_data.split.indices, strict=True)
            if part and name != "train"
        ]
        return splits + [named_test_set(network, name, part, config) for name, part in run_data.test_sets.items()]
    if not data:
        raise RunError(
            f"data: the samples of {config.name} are not those that the run was trained on, so its test samples are "
            f"not known; put the data back, or name others to score, for example with --data.root"
        )
    prior = datasets.PriorTraining.for_evaluation(network.about)
    with using_objects(network.finished.objects):
        source = datasets.read_dataset(config, network.about["split"]["data_seed"], prior, limits=network.read_limits)
    for note in source.notes if isinstance(config, CustomData | ImageFolders) and not quiet else ():
        print_notice(note)
    if isinstance(config, ImageFolders) and not quiet and not _knows_pixel_range(network):
        print_notice("data: the model gets pixels from 0 to 255, but the scale of its training arrays is not known")
    parts = {name: part for name, part in source.given_parts().items() if part and name != "train"} or {
        "test": _all_samples(source, network).scored_as("test")
    }
    numbers = _output_indices(source, parts.values(), config, network)
    parts = {name: _convert_samples(part, name, network, source, numbers) for name, part in parts.items()}
    in_order = source.task == "regression" or numbers.tolist() == list(range(len(numbers)))
    classes = None if in_order else numbers.to(network.device)
    return [
        ScoredSplit(network, name, part, config, np.arange(len(part)), is_held_out=False, classes=classes)
        for name, part in parts.items()
    ]


def named_test_set(network: TrainedModel, name: PartName, samples: Samples, config: DataConfig) -> ScoredSplit:
    """Return one of the run's own named test sets."""
    return ScoredSplit(network, name, samples, config, np.arange(len(samples)), is_held_out=True)


def _named_objects(network: TrainedModel, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return keys of the section ``data`` with names in place of their objects."""
    data, objects = dict(given), network.finished.objects
    if isinstance(data.get("name"), GivenObject):
        objects[DATA_NAME] = name_data(data)
        for key in COLLATE_KEYS:
            if isinstance(data.get(key), GivenObject):
                name = f"{DATA_NAME}.{key}"
                objects[name], data[key] = data[key].value, name
    # The run's functions for evaluation must not override a given one.
    return {"valid_collate": None, "test_collate": None, **data} if "collate" in data else data


def _data_section(network: TrainedModel, changes: Mapping[str, Any]) -> DataConfig:
    """Return the run's section ``data`` with some keys changed."""
    values = config_to_dict(network.config)
    own = values["data"]
    # Another name clears the section, so it is set first.
    for key, value in sorted(changes.items(), key=lambda change: change[0].lower() != "name"):
        set_dotted_key(values, f"data.{key}", value)
        if key.lower() == "name":
            name = normalize_input({"data": {"name": value}})["data"]["name"]
            values["data"] = _preprocessing_keys(network, own, str(name)) | values["data"]
    config = validate_config(normalize_input(values)).data
    trained_steps = ImageSteps.from_metadata(network.about)
    if isinstance(config, InMemoryImages) and ImageSteps.from_config(config) != trained_steps:
        raise ConfigError(
            f"data: images are prepared as in training, by {trained_steps.describe()}; leave out contrast_norm, "
            f"zca and augment.crop"
        )
    if isinstance(config, ImageFolders) and not isinstance(network.config.data, ImageFolders):
        takes_tensor = network.finished.batch is None or is_tensor_pair(network.finished.batch)
        shape = sample_shape(network.about) if takes_tensor else ()
        has_size = "size" in map(str.lower, changes)
        if not has_size and not (len(shape) == 3 and shape == (3, shape[2], shape[2])):
            raise ConfigError(
                f"data.name: {config.name} gives square color images, (3, size, size), but the model was trained on "
                f"{shape or 'other samples'}; give samples like those or, if the model takes such images too, "
                f"set data.size"
            )
    return config


def _preprocessing_keys(network: TrainedModel, own: Mapping[str, Any], name: str) -> dict[str, Any]:
    """Return the keys with which data of another name are prepared as the run's were. `own` is the run's section."""
    kind = next((kind for kind in section_types(DataConfig) if name in section_names(kind)), CustomData)
    if issubclass(kind, InMemoryImages) and network.finished.preprocessing is not None:
        steps = asdict(network.finished.preprocessing.steps)
        crop = steps.pop("crop")
        return {**steps, "augment": {"crop": crop}}
    if not issubclass(kind, ImageFolders):
        keys = ("move_channels", "convert_inputs", "convert_targets")
        return {key: own[key] for key in keys if hasattr(kind, key) and key in own}
    if isinstance(network.config.data, ImageFolders):
        return {field.name: own[field.name] for field in fields(ImageFolders) if field.name != "root"}
    shape = sample_shape(network.about)
    return {"size": shape[-1], "centre": 1.0} if len(shape) == 3 else {}  # arrays were not cropped


def _knows_pixel_range(network: TrainedModel) -> bool:
    return trained_input_range(network.about, network.config.data) is not None


def _all_samples(source: RawDataset, network: TrainedModel) -> Samples:
    """Return the samples of data without held-out parts; of a stream, as many as are kept of one."""
    if not isinstance(source.train, StreamSamples):
        return source.train
    samples, notes = read_evaluation_stream(source.train.stream, network.config.evaluation.samples)
    if source.task == "classification":
        refuse_sorted_start(samples, network.config.evaluation.samples)
    for note in notes:
        print_notice(note)
    return samples


def _has_same_encoding(run_data: DataSet, about: Mapping[str, Any]) -> bool:
    """Return whether samples with the run's checksum also have its classes, column order, categories and offsets."""
    from structlearn.hpc.data.tables.target_classes import spell_as_trained  # it loads pandas

    known = tuple(about["labels"])
    numbers_only = all(map(str.isdecimal, known)) and set(run_data.labels).isdisjoint(known)
    same_labels = numbers_only or run_data.labels == known or spell_as_trained(run_data.labels, known) == known
    names = [(run_data.details.get(key, []), about.get(key, [])) for key in ("columns", "input_names", "target_names")]
    reordered = any(ours != theirs and set(ours) == set(theirs) for ours, theirs in names)
    columns = zip(run_data.details.get("encoding", ()), about.get("encoding", ()), strict=False)
    recoded = any(ours.get(key) != theirs.get(key) for ours, theirs in columns for key in ("minus", "values"))
    return same_labels and not reordered and not recoded


def _output_indices(
    source: RawDataset, scored: Collection[Samples], config: DataConfig, network: TrainedModel
) -> Tensor:
    """Return the model's index for each class of other data; without classes, the target column for each output.

    Raises:
        ConfigError: the task differs, or the model does not know a class of the `scored` samples.
    """
    about = network.about
    known: list[str] = about["labels"]
    if not Conversions.from_metadata(source.details).targets and not _have_names(source.labels, known):
        return torch.arange(len(source.labels))
    if source.task != about["task"]:
        raise ConfigError(f"data: this is a {source.task}, but the network was trained for a {about['task']}")
    if source.task == "multilabel":
        if sorted(source.labels) != sorted(known):
            raise ConfigError(
                f"data: the labels are {format_some(source.labels)}, but the model predicts {format_some(known)}; give "
                f"these, in any order"
            )
        return torch.tensor([source.labels.index(name) for name in known])
    is_numbered = list(source.labels) == [str(number) for number in range(len(source.labels))]
    if source.train.is_tree and (is_numbered or source.task == "custom"):
        return torch.arange(len(source.labels))  # the model may have outputs beyond those that training has seen
    if source.task == "regression":
        if is_numbered and not _have_names(known) and any(map(network.other_shape, (source.train, *scored))):
            return torch.arange(len(source.labels))  # they number the points of a grid
        if len(source.labels) != len(known) or (source.labels != tuple(known) and not getattr(config, "target", None)):
            raise ConfigError(
                f"data.target: the targets are {', '.join(source.labels)}, but the model predicts "
                f"{', '.join(known)}; name the columns that hold these"
            )
        from structlearn.hpc.data.tables.column_encoding import canonical_label, match_labels  # it loads pandas

        columns = match_labels(known, [canonical_label(label) for label in source.labels])
        renamed = (i for i in range(len(known)) if i not in columns)  # they keep their order
        return torch.tensor([column if column >= 0 else next(renamed) for column in columns])
    position = {name: i for i, name in reversed(list(enumerate(known)))}
    numbers = list(range(len(known))) if list(source.labels) == known else [position.get(x, -1) for x in source.labels]
    used = _used_classes(scored, len(numbers), text=config.facts.inputs == "tokens")
    if unknown := [source.labels[i] for i in used if numbers[i] < 0]:
        raise ConfigError(
            f"data: the network does not know the class {unknown[0]!r} ({len(unknown)} of {len(used)} are "
            f"unknown); it was trained on {format_some(known)}; leave the others out, or call them as in training"
        )
    return torch.tensor(numbers)


def _have_names(*labels: Sequence[str]) -> bool:
    """Return whether all these lists of outputs have names, and not only numbers."""
    return not any(all(map(str.isdecimal, each)) for each in labels)


def _used_classes(parts: Iterable[Samples], count: int, *, text: bool) -> list[int]:
    """Return the classes that occur in samples, or all `count` if unknown. For text, input tokens count too."""
    used = set[int]()
    for part in parts:
        if not isinstance(part, TensorSamples):
            used.update(range(count) if part.strata is None else np.unique(part.strata).tolist())
        elif text or part.targets.ndim == 1:
            used.update(np.flatnonzero(part.class_counts()).tolist(), part.inputs[0][:1].tolist() if text else ())
        else:
            used.update(range(count))
    return sorted(used - {IGNORE_INDEX})


def _convert_samples(part: Samples, name: str, network: TrainedModel, source: RawDataset, numbers: Tensor) -> Samples:
    """Return samples of other data, converted to the dtype and target order used in training.

    Raises:
        ConfigError: they have a shape that no such model can take.
    """
    about, what = network.about, f"data: the inputs of {name!r}"
    if shapes := pair_shapes(part):
        check_given_inputs(shapes[0], network.config.data, about, what)
        check_target_shape(shapes[1], network.scaler, f"data: the targets of {name!r}")
    if not isinstance(part, TensorSamples):
        return part.with_converted_inputs(lambda examples: input_converter(examples, network.config.data, about, what))
    inputs = map_rows(input_converter(part.inputs, network.config.data, about, what), part.inputs)
    is_reordered = numbers.tolist() != list(range(len(numbers)))
    if source.task == "regression" and Conversions.from_metadata(source.details).targets and is_reordered:
        return TensorSamples(inputs, map_rows(lambda targets: targets[..., numbers], part.targets))
    return replace(part, inputs=inputs)


def _renumber_batches(
    batches: Iterator[Batch], numbers: Tensor | None, config: DataConfig, kind: str
) -> Iterator[Batch]:
    """Yield batches with classes, labels, and the tokens of a text, mapped to the model's indices."""
    for batch in batches:
        if numbers is None:
            yield batch
            continue
        inputs, targets = split_batch(batch)
        if kind == "multilabel":
            targets = targets[:, numbers]
        else:
            targets = torch.where(targets == IGNORE_INDEX, IGNORE_INDEX, numbers[targets.clamp(min=0)])
        yield (numbers[inputs], targets) if config.facts.inputs == "tokens" else with_targets(batch, targets)
