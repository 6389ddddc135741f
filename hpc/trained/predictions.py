"""Predictions of a run's trained model, as columns for each kind of task, for samples with or without known targets."""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field, replace
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from structlearn.arguments.user_paths import expand_user_path
from structlearn.hpc.config.data_files.plain_text import parse_encoding
from structlearn.hpc.config.sections.data import CustomData, Tabular, TextFiles
from structlearn.hpc.config.sections.data_images import ImageFolders
from structlearn.hpc.data.channels_first import choose_channels
from structlearn.hpc.data.dataset import Samples, TensorSamples
from structlearn.hpc.data.other_shapes import check_target_shape
from structlearn.hpc.data.prediction_inputs import read_prediction_inputs
from structlearn.hpc.data.reading.reader_threads import ReaderThreads
from structlearn.hpc.data.standardization import TargetScaler
from structlearn.hpc.data.trees.batcher import Batcher, is_tensor_pair, sole_input
from structlearn.hpc.data.trees.part_collates import AUGMENTS_KEY, load_collate
from structlearn.hpc.data.trees.prediction_samples import JSON_LINES, SampleCollator, open_samples
from structlearn.hpc.data.trees.targets import RENUMBERED_KEY
from structlearn.hpc.runtime.console import print_notice
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.object_names import using_objects
from structlearn.hpc.task.custom_task import CustomTask
from structlearn.hpc.task.final_activation import as_logits
from structlearn.hpc.task.plain_loss import RowLossTask, TreeLossTask
from structlearn.hpc.task.task import Task
from structlearn.hpc.trained.ensemble import Ensemble, RunFolders, find_members
from structlearn.hpc.trained.export_inputs import select_outputs
from structlearn.hpc.trained.output_mean import OutputMean
from structlearn.hpc.trained.prediction_files import Arrays, PredictionBatches, pad_batches, write_batches
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.regularizers.label_smoothing import IGNORE_INDEX
from structlearn.tasks.batch_tree import Batch, count_samples, describe_tree, iter_tensors, map_tensors
from structlearn.tasks.model_call import ForwardFn
from structlearn.tasks.target_kinds import TARGET_KINDS


@dataclass
class Predictor:
    """Runs a model on batches, and returns arrays with a row for each sample.

    Attributes:
        labels: names of the outputs.
        scaler: by which a regression's outputs are standardized.
        probabilities: whether to add the probabilities of all classes.
    """

    model: ForwardFn
    task: Task
    labels: Sequence[str]
    scaler: TargetScaler | None
    probabilities: bool
    _names: npt.NDArray[Any] = field(default_factory=lambda: np.array([], str))

    @torch.no_grad()
    def columns(self, batch: Batch, *, with_targets: bool, exact_targets: Tensor | None = None) -> Arrays:
        """Return the columns of a batch.

        Args:
            batch: the batch, on the model's device.
            with_targets: whether to add its targets, as `target`.
            exact_targets: those of a regression, before they were rounded to float32.

        Raises:
            RunError: the model returns nothing for each sample.
        """
        outputs, targets = self._compute_outputs(batch)
        targets = targets.cpu() if with_targets and isinstance(targets, Tensor) else None
        if not self._are_predictions(outputs):
            return _as_arrays(outputs, count_samples(batch)) | _to_columns(targets, "target", count_samples(batch))
        outputs = outputs.cpu().to(torch.promote_types(outputs.dtype, torch.float32))
        if self.task.gives_probabilities and self.task.kind != "multilabel":
            outputs = as_logits(outputs, of_classes=True)
        match self.task.kind:
            case "regression":
                if self.scaler is not None:
                    check_target_shape(outputs.shape[1:], self.scaler, "the outputs for these inputs")
                    outputs = outputs * self.scaler.std + self.scaler.mean
                targets = targets if targets is None or exact_targets is None else exact_targets
                found = {"prediction": outputs, "target": targets}
                return {key: _squeeze_single_target(each.numpy()) for key, each in found.items() if each is not None}
            case "multilabel":
                is_probability = self.task.gives_probabilities
                found = {
                    "prediction": (outputs > (0.5 if is_probability else 0)).to(torch.int8),
                    "probability": outputs if is_probability else outputs.sigmoid(),
                    "target": targets,
                }
                return {key: each.numpy() for key, each in found.items() if each is not None}
            case "segmentation":
                return self._masks(outputs, targets, batch)
        if targets is not None and isinstance(self.task, RowLossTask | TreeLossTask):
            targets = self.task.facts.align(self.task.target_kind, outputs, targets)[1]
        return self._classes(outputs, targets, batch)

    def _compute_outputs(self, batch: Batch) -> tuple[Any, Any]:
        """Return outputs and targets. A causal language model keeps its last position, whose target is not known."""
        task = self.task
        if isinstance(task, CustomTask) and hasattr(task.user, "predict"):
            return task.predict(self.model, batch)
        outputs = select_outputs(task.forward(self.model, batch))
        return outputs, replace(task.call, pads_targets=True).targets(batch)

    def _are_predictions(self, outputs: Any) -> bool:
        """Return whether outputs predict the targets of a built-in kind. A custom task may train for anything."""
        if self.task.kind not in TARGET_KINDS or not isinstance(outputs, Tensor) or not outputs.is_floating_point():
            return False
        if not isinstance(self.task, CustomTask):
            return True
        axes = {"sequence": {3}, "segmentation": {3, 4, 5}}.get(self.task.kind, {2})
        return outputs.dim() in axes and outputs.shape[TARGET_KINDS[self.task.kind].class_axis] == len(self.labels)

    def _classes(self, outputs: Tensor, targets: Tensor | None, batch: Batch) -> Arrays:
        if len(self._names) < outputs.shape[-1]:  # the data may lack the last classes or tokens
            self._names = np.array([*self.labels, *map(str, range(len(self.labels), outputs.shape[-1]))])
        probabilities = outputs.softmax(-1)
        mask = batch.get("attention_mask") if isinstance(batch, Mapping) else None
        if isinstance(mask, Tensor) and mask.shape == outputs.shape[:-1]:
            padding = (mask == 0).cpu()
            probabilities[padding] = torch.nan
        else:
            padding = torch.zeros(outputs.shape[:-1], dtype=torch.bool)
        probability, best = probabilities.max(-1)
        found = {"class": self._name(best.masked_fill(padding, IGNORE_INDEX)), "probability": probability.numpy()}
        found |= {"probabilities": probabilities.numpy()} if self.probabilities else {}
        return found if targets is None else found | {"target": self._name(targets)}

    def _name(self, classes: Tensor) -> npt.NDArray[Any]:
        numbers = classes.long().numpy()
        return np.where(numbers == IGNORE_INDEX, "", self._names[numbers.clip(min=0)])

    def _masks(self, outputs: Tensor, targets: Tensor | None, batch: Batch) -> Arrays:
        images = next(iter_tensors(batch))
        outputs = TARGET_KINDS["segmentation"].align(outputs, images if targets is None else targets)[0]
        dtype = torch.int16 if outputs.shape[1] <= torch.iinfo(torch.int16).max else torch.int32
        found = {"mask": outputs.argmax(1).to(dtype).numpy()}
        found |= {"probabilities": outputs.softmax(1).numpy()} if self.probabilities else {}
        return found if targets is None else found | {"target": targets.to(dtype).numpy()}


def _as_arrays(outputs: Any, samples: int) -> Arrays:
    """Return the values of any output that have a row for each sample. Raises RunError if there are none."""
    if not (found := _to_columns(outputs, "" if isinstance(outputs, Mapping) else "prediction", samples)):
        raise RunError(
            f"the outputs for {samples} samples are {describe_tree(outputs)}, without a row for each; return `logits` "
            f"from the model, or give the task a method predict(model, batch) that returns such a tensor"
        )
    return {f"prediction_{key}" if key in {"sample", "target", "outputs"} else key: each for key, each in found.items()}


def _to_columns(tree: Any, name: str, samples: int) -> Arrays:
    if isinstance(tree, Tensor):
        tree = (tree.float() if tree.dtype == torch.bfloat16 else tree).cpu().numpy().copy()
    elif isinstance(tree, list) and all(isinstance(each, str | int | float) for each in tree):
        tree = np.array(tree)
    if isinstance(tree, np.ndarray):
        return {name: tree} if tree.shape[:1] == (samples,) and tree.dtype.kind != "O" else {}
    entries = tree.items() if isinstance(tree, Mapping) else enumerate(tree) if isinstance(tree, tuple) else ()
    found: Arrays = {}
    for key, each in entries:
        found |= _to_columns(each, f"{name}_{key}" if name else str(key), samples)
    return found


def _squeeze_single_target(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the values of a single target as one column."""
    return values[:, 0] if values.ndim == 2 and values.shape[1] == 1 else values


def predict(
    run_dir: RunFolders,
    inputs: Any = None,
    *,
    probabilities: bool = False,
    size: float | str | None = None,
    ensemble: bool = False,
    encoding: str | None = None,
    new_categories: str | None = None,
) -> Arrays:
    """Return the predictions of a run's trained model, on a GPU if there is one.

    Equal values give equal results in any dtype. Pixels from 0 to 1 are converted, with a note, for a model that was
    trained on uint8, and the reverse, if their values show it. Inputs that are clearly on yet another scale are
    refused. For a model trained on images of more than 8 bits, arrays other than uint8 are scaled like those images. A
    run without `data.convert_inputs` scales no pixels: its model gets the given values, in the type of training.

    Arrays may have other sizes than in training, such as a finer grid, if the model takes them.

    Args:
        run_dir: the run's folder; it is not modified. A list of folders is an ensemble of these runs.
        inputs: an array with a row for each sample, as in the run's data, a Dataset, or a pandas data frame; or a path:
            a table (.csv, .jsonl, .xlsx, or .npz with an array x), an image, a folder of images, or a packed file of
            images. For a run on dicts, streams or collated batches: a list of samples, a dict of arrays, or a .jsonl or
            .npz file. None: the run's own test samples; for an ensemble, those that all members share.
        probabilities: also return the probabilities of all classes.
        size: one of the run's `pruning.sizes`; None: the last.
        ensemble: average the finished seeds of a sweep of one setting, or of the setting of this run of a sweep.
        encoding: that of the text files that are read, as in `data.encoding`; None: the run's, or else UTF-8.
        new_categories: `allow` or `refuse` a column with none of the trained categories, as in `data.new_categories`;
            None: as the run does.

    Returns:
        Arrays with a row for each sample. `sample`: its index from 0, or the path of an image. For classification:
        `class`, by name, and its `probability`; `probabilities` (samples, classes). For regression: `prediction`, in
        the units of the targets. `target`: the true value, for the run's own samples; empty where it is ignored (-100).
        And `outputs`: names of the classes or targets. Multi-label: `prediction` (0 or 1) and `probability` of each
        label. Segmentation: `mask`. A custom task: `prediction`, or the keys of a dict of outputs.

    Raises:
        RunError: the run has not ended, its data have changed, or a file is damaged.
        ConfigError: there is no run, the inputs do not fit the model, or the members do not fit each other.
    """
    found = predict_batches(
        run_dir, inputs, probabilities=probabilities, size=size, ensemble=ensemble, encoding=encoding,
        new_categories=new_categories,
    )  # fmt: skip
    return found.concatenate()


def predict_to_file(
    run_dir: RunFolders,
    inputs: Any,
    out: Path,
    *,
    probabilities: bool,
    size: float | str | None = None,
    encoding: str | None = None,
    new_categories: str | None = None,
) -> int:
    """Write the result of :func:`predict` batch by batch, as .csv or .npz, and return the number of samples."""
    found = predict_batches(
        run_dir, inputs, probabilities=probabilities, size=size, encoding=encoding, new_categories=new_categories
    )
    write_batches(found, out)
    return found.samples


def predict_batches(
    run_dir: RunFolders,
    inputs: Any = None,
    *,
    probabilities: bool = False,
    size: float | str | None = None,
    ensemble: bool = False,
    encoding: str | None = None,
    new_categories: str | None = None,
) -> PredictionBatches:
    """Return the result of :func:`predict` as lazily computed batches."""
    inputs = expand_user_path(inputs) if isinstance(inputs, str | Path) else inputs
    encoding = None if encoding is None else parse_encoding(encoding)
    if new_categories not in {None, "allow", "refuse"}:
        raise ConfigError(f"data.new_categories: got {new_categories!r}; give allow or refuse")
    if ensemble or not isinstance(run_dir, str | PathLike):
        return _predict_ensemble(
            find_members(run_dir), inputs, size, encoding, new_categories, probabilities=probabilities
        )
    network = TrainedModel(expand_user_path(run_dir), size=size)
    _set_data_keys(network, encoding, new_categories)
    if inputs is None:
        dataset = network.original_data("name inputs")
        if not len(dataset.test):
            found = f"several test sets ({', '.join(dataset.test_sets)})" if dataset.test_sets else "no test samples"
            raise ConfigError(f"the run has {found}; name inputs")
        inputs = _TestSamples(dataset.test, np.arange(len(dataset.test)))
        if network.config.data.carries_state:
            print_notice(
                "each sample is predicted from a zero state, whereas the run's scores carry the state along the text "
                "(data.carry)"
            )
    return _predict_model(network, inputs, encoding, probabilities=probabilities)(network.model)


def _set_data_keys(network: TrainedModel, encoding: str | None, new_categories: Any) -> None:
    """Put the given values in the place of the run's, if its kind of data has these keys."""
    data = network.config.data
    if encoding is not None and isinstance(data, Tabular | TextFiles | ImageFolders):
        data = replace(data, encoding=encoding)
    if new_categories is not None and isinstance(data, Tabular):
        data = replace(data, new_categories=new_categories)
    if data is not network.config.data:
        network.config = replace(network.config, data=data)


class _TestSamples(NamedTuple):
    """Samples of a run, whose targets are known."""

    samples: Samples
    names: npt.NDArray[Any]


def _predict_ensemble(
    members: Sequence[Path], inputs: Any, size: float | str | None, encoding: str | None, new_categories: str | None,
    *, probabilities: bool,
) -> PredictionBatches:  # fmt: skip
    """Run the members one after the other, and return the predictions of their mean."""
    runs = Ensemble(members, size)
    shared = runs.shared_samples({"encoding": encoding} if encoding else None, ["test"]) if inputs is None else None
    if shared is not None and "test" not in shared.positions:
        raise ConfigError(f"the runs have several test sets ({', '.join(shared.positions)}); name inputs")
    with ExitStack() as stack:
        mean = stack.enter_context(OutputMean())
        for network in runs.load_each():
            _set_data_keys(network, encoding, new_categories)
            if shared is not None:
                (split,) = shared.splits_of(network)
                inputs = _TestSamples(split.samples, shared.test_indices)
            predictions = _predict_model(network, inputs, encoding, probabilities=probabilities)
            with mean.adding(network) as model:
                deque(predictions(model).batches, maxlen=0)
        found, cleanup = predictions(mean.replay(network)), stack.pop_all()

    def batches() -> Iterator[Arrays]:
        with cleanup:
            yield from found.batches

    return found._replace(batches=batches())


def _predict_model(
    network: TrainedModel, inputs: Any, encoding: str | None, *, probabilities: bool
) -> Callable[[ForwardFn], PredictionBatches]:
    """Read the inputs, and return a function that predicts them with the run's model, or with one in its place."""
    config, finished, samples = network.config.data, network.finished, None
    with_targets = isinstance(inputs, _TestSamples)
    if with_targets:
        samples, names = inputs
    elif _are_tree_samples(inputs, network):
        inputs = open_samples(inputs, encoding or "utf-8", network.conversions.float_type)
        names = np.arange(len(inputs))
    else:
        samples, names = read_prediction_inputs(inputs, config, network.about, encoding)
    task, labels = network.prediction_task(), network.about["labels"]
    other_shape = None if samples is None else network.other_shape(samples)

    def reporting_errors() -> AbstractContextManager[None]:
        if other_shape is not None:
            return network.trying_shape(other_shape, "the inputs")
        return network.reporting_errors("the inputs") if finished.has_trial_batch else nullcontext()

    def batches(model: ForwardFn) -> Iterator[Arrays]:
        predictor = Predictor(model, task, labels, network.scaler, probabilities)
        independent = config.without_carry()
        start = 0
        for batch in _collate(inputs, network) if samples is None else network.batches(samples, independent):
            exact = None
            if isinstance(samples, TensorSamples):
                exact = samples.targets[start : start + len(batch[0])]
            with reporting_errors():
                found = predictor.columns(batch, with_targets=with_targets, exact_targets=exact)
            rows = slice(start, start := start + len(next(iter(found.values()))))
            yield {"sample": names[rows], **found}
        if start != len(names):
            raise RunError(
                f"data.collate makes {start:,} rows of {len(names):,} samples, so predictions cannot be matched with "
                f"them; let it return a row for each sample"
            )

    may_differ = finished.batch is not None or network.config.task is not None
    return lambda model: PredictionBatches(
        len(names), np.array(labels), pad_batches(batches(model)) if may_differ else batches(model)
    )


def _are_tree_samples(inputs: Any, network: TrainedModel) -> bool:
    """Return whether inputs go through the run's collate function. Plain pairs may also be the rows of a table."""
    example = network.finished.batch
    is_table = isinstance(inputs, Path) and inputs.suffix.lower() not in {*JSON_LINES, ".npz"}
    is_plain = is_tensor_pair(example) and getattr(network.config.data, "collate", None) is None
    return example is not None and not (is_table and is_plain)


def _collate(samples: Any, network: TrainedModel) -> Iterator[Batch]:
    """Yield batches of new samples on the device, collated and normalized as the test samples were."""
    config, about = network.config.data, network.about
    assert isinstance(config, CustomData)
    reader = ReaderThreads("data.collate", 1, network.config.compute.deadline_s)
    with using_objects(network.finished.objects):
        collate = load_collate(config, "test", augments=bool(about.get(AUGMENTS_KEY)))
    setting = config.move_channels
    collator = SampleCollator(
        Batcher("the inputs", network.config.seed, reader, collate, conversions=network.conversions),
        network.finished.batch,
        keeps_targets=RENUMBERED_KEY not in about,
        moves_channels=lambda shape: choose_channels(shape, setting, about).moves,
    )
    mean, std = torch.tensor(about["mean"]), torch.tensor(about["std"])
    for batch in collator.batches(samples, network.evaluation_batch_size or config.batch_size):
        scaled = sole_input(batch) if mean.any() or (std != 1).any() else None
        with network.reporting_errors("the inputs"):
            normalized = map_tensors(lambda each: (each - mean) / std if each is scaled else each, batch)  # noqa: B023
        yield network.to_device(normalized)
