"""Predictions of a run's trained model, for samples with or without known targets."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.sections.data import TextFiles
from structlearn.hpc.config.user_paths import expand_user_path
from structlearn.hpc.data.dataset import TensorSamples
from structlearn.hpc.data.prediction_inputs import read_prediction_inputs
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.trained.prediction_files import Arrays, PredictionBatches, write_batches
from structlearn.hpc.trained.trained_model import TrainedModel
from structlearn.regularizers.label_smoothing import IGNORE_INDEX


def predict(run_dir: Path | str, inputs: Any = None, *, probabilities: bool = False) -> Arrays:
    """Return the predictions of a run's trained model.

    Args:
        run_dir: the run's folder; it is not modified.
        inputs: an array with a row for each sample, in the form of the run's data, or a pandas data frame; or a path:
            a table (.csv, .jsonl, .xlsx, or .npz with an array x), an image, a folder of images, or a packed file of
            images. None: the run's own test samples.
        probabilities: also return the probabilities of all classes.

    Returns:
        Arrays with a row for each sample. `sample`: its index from 0, or the path of an image. For classification:
        `class`, by name, and its `probability`; `probabilities` (samples, classes). For regression: `prediction`, in
        the units of the targets. `target`: the true value, for the run's own samples; empty where it is ignored (-100).
        And `outputs`: names of the classes or targets.

    Raises:
        RunError: the run has not ended, its data have changed, or a file is damaged.
        ConfigError: there is no run, or the inputs do not fit the model.
    """
    return predict_batches(run_dir, inputs, probabilities=probabilities).concatenate()


def predict_to_file(run_dir: Path, inputs: Any, out: Path, *, probabilities: bool) -> int:
    """Write the result of :func:`predict` batch by batch, as .csv or .npz, and return the number of samples."""
    found = predict_batches(run_dir, inputs, probabilities=probabilities)
    write_batches(found, out)
    return found.samples


def predict_batches(run_dir: Path | str, inputs: Any = None, *, probabilities: bool = False) -> PredictionBatches:
    """Return the result of :func:`predict` as lazily computed batches."""
    network = TrainedModel(expand_user_path(run_dir))
    config = network.config.data
    if inputs is None:
        dataset = network.data(config)
        if dataset is None:
            raise RunError(f"data: the samples of {config.name} are not those that the run was trained on; name inputs")
        samples, names = dataset.test, np.arange(len(dataset.test))
        if not len(samples):
            raise ConfigError("the run has no test samples; name inputs")
    else:
        samples, names = read_prediction_inputs(
            expand_user_path(inputs) if isinstance(inputs, str | Path) else inputs, config, network.about
        )
    labels = np.array(network.about["labels"])

    def batches() -> Iterator[Arrays]:
        independent = (
            replace(config, carry=False) if isinstance(config, TextFiles) else config
        )  # in order, each by itself
        objective, start = network.objective(), 0
        for batch, targets in network.batches(samples, independent):
            rows = slice(start, start := start + len(batch))
            with torch.no_grad():
                outputs = objective.predict(network.model, batch)[0].cpu()
            found: Arrays = {"sample": names[rows]}
            if network.about["task"] == "regression":
                if network.scaler is not None:
                    outputs = outputs * network.scaler.std + network.scaler.mean
                found["prediction"] = _squeeze_single_target(outputs.numpy())
                known = _squeeze_single_target(
                    (samples.targets[rows] if isinstance(samples, TensorSamples) else targets.cpu()).numpy()
                )
            else:
                class_probabilities = outputs.softmax(-1)
                probability, best = class_probabilities.max(-1)
                found |= {"class": labels[best.numpy()], "probability": probability.numpy()}
                if probabilities:
                    found["probabilities"] = class_probabilities.numpy()
                classes = targets.cpu().numpy()
                known = np.where(classes == IGNORE_INDEX, "", labels[classes.clip(min=0)])
            yield found | {"target": known} if inputs is None else found

    return PredictionBatches(len(samples), labels, batches())


def _squeeze_single_target(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the values of a single target as one column."""
    return values[:, 0] if values.ndim == 2 and values.shape[1] == 1 else values


def write_predictions(found: Arrays, out: Path) -> None:
    """Write the result of :func:`predict` as a table, .csv or .npz. Errors are those of `write_batches`."""
    columns = {key: values for key, values in found.items() if key != "outputs"}
    write_batches(PredictionBatches(len(next(iter(columns.values()))), found["outputs"], [columns]), out)
