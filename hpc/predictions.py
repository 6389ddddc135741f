"""Predictions of a run's trained model, for samples with or without known targets."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.data import TextFiles
from structlearn.hpc.config.paths import expanded
from structlearn.hpc.data.dataset import Part
from structlearn.hpc.data.inputs import read
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.prediction_files import Arrays, Batched, write_batches
from structlearn.hpc.trained import Trained
from structlearn.regularizers.smoothing import IGNORED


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
    return predict_batches(run_dir, inputs, probabilities=probabilities).joined()


def predict_to_file(run_dir: Path, inputs: Any, out: Path, *, probabilities: bool) -> int:
    """Write the result of :func:`predict` batch by batch, as .csv or .npz, and return the number of samples."""
    found = predict_batches(run_dir, inputs, probabilities=probabilities)
    write_batches(found, out)
    return found.samples


def predict_batches(run_dir: Path | str, inputs: Any = None, *, probabilities: bool = False) -> Batched:
    """Return the result of :func:`predict` as lazily computed batches."""
    network = Trained(expanded(run_dir))
    config = network.config.data
    if inputs is None:
        own = network.data(config)
        if own is None:
            raise RunError(f"data: the samples of {config.name} are not those that the run was trained on; name inputs")
        samples, names = own.test, np.arange(len(own.test))
        if not len(samples):
            raise ConfigError("the run has no test samples; name inputs")
    else:
        samples, names = read(expanded(inputs) if isinstance(inputs, str | Path) else inputs, config, network.about)
    labels = np.array(network.about["labels"])

    def batches() -> Iterator[Arrays]:
        apart = replace(config, carry=False) if isinstance(config, TextFiles) else config  # in order, each by itself
        objective, start = network.objective(), 0
        for batch, targets in network.batches(samples, apart):
            rows = slice(start, start := start + len(batch))
            with torch.no_grad():
                outputs = objective.answer(network.model, batch).cpu()
            found: Arrays = {"sample": names[rows]}
            if network.about["task"] == "regression":
                if network.scaler is not None:
                    outputs = outputs * network.scaler.std + network.scaler.mean
                found["prediction"] = _single(outputs.numpy())
                known = _single((samples.targets[rows] if isinstance(samples, Part) else targets.cpu()).numpy())
            else:
                shares = outputs.softmax(-1)
                probability, best = shares.max(-1)
                found |= {"class": labels[best.numpy()], "probability": probability.numpy()}
                if probabilities:
                    found["probabilities"] = shares.numpy()
                classes = targets.cpu().numpy()
                known = np.where(classes == IGNORED, "", labels[classes.clip(min=0)])
            yield found | {"target": known} if inputs is None else found

    return Batched(len(samples), labels, batches())


def _single(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the values of a single target as one column."""
    return values[:, 0] if values.ndim == 2 and values.shape[1] == 1 else values


def write(found: Arrays, out: Path) -> None:
    """Write the result of :func:`predict` as a table, .csv or .npz. Errors are those of `write_batches`."""
    columns = {key: values for key, values in found.items() if key != "outputs"}
    write_batches(Batched(len(next(iter(columns.values()))), found["outputs"], [columns]), out)
