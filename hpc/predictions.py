"""Answers of a run's trained network for samples, with or without known targets."""

import csv
import io
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from structlearn.hpc.config.data import TextFiles
from structlearn.hpc.config.folder import write_atomically
from structlearn.hpc.config.paths import expanded
from structlearn.hpc.data.dataset import Part
from structlearn.hpc.data.inputs import read
from structlearn.hpc.errors import ConfigError, RunError
from structlearn.hpc.trained import Trained

Arrays = dict[str, npt.NDArray[Any]]
FORMULA: Final = re.compile(r"(?![-+](?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?\Z)(?:\s*[=+\-@]|[\t\r])", re.ASCII)
"""Start of a text that is no number, and that spreadsheets take for a formula. `analysis/sheets.py` has the same."""


def predict(run_dir: Path | str, inputs: Any = None, *, probabilities: bool = False) -> Arrays:
    """Return what the trained network of a run answers for samples.

    Args:
        run_dir: the run's folder; nothing in it is changed.
        inputs: an array with a row for each sample, in the form in which the run's data had them, or a frame of pandas;
            or a path: a table (.csv, or .npz with an array x), an image, a folder of images, or a packed file of them.
            None: the run's own test samples.
        probabilities: return those of all classes, too.

    Returns:
        Arrays with a row for each sample. `sample`: its number from 0, or the path of an image. For classes: `class`,
        by its name, and its `probability`; `probabilities` (samples, classes). For a regression: `prediction`, in the
        units of the targets. `target`: the right answer, for the run's own samples. And `outputs`: names of the classes
        or targets.

    Raises:
        RunError: the run has not ended, its data have changed, or a file is damaged.
        ConfigError: there is no run, or the inputs do not suit the network.
    """
    network = Trained(expanded(run_dir))
    config, labels = network.config.data, np.array(network.about["labels"])
    found: Arrays = {}
    if inputs is None:
        own = network.data(config)
        if own is None:
            raise RunError(f"data: the samples of {config.name} are not those that the run was trained on; name inputs")
        samples = own.test
        if not len(samples):
            raise ConfigError("the run has no test samples; name inputs")
        found["sample"] = np.arange(len(samples))
    else:
        samples, found["sample"] = read(
            expanded(inputs) if isinstance(inputs, str | Path) else inputs, config, network.about
        )
    apart = replace(config, carry=False) if isinstance(config, TextFiles) else config  # in order, each by itself
    objective, answers, targets = network.objective(), [], []
    with torch.no_grad():
        for batch, right in network.batches(samples, apart):
            answers.append(objective.answer(network.model, batch).cpu())
            targets.append(right.cpu())
    answer, right = torch.cat(answers), torch.cat(targets)
    if network.about["task"] == "regression":
        if network.scaler is not None:
            answer = answer * network.scaler.std + network.scaler.mean
        found["prediction"] = _single(answer.numpy())
        known = _single((samples.targets if isinstance(samples, Part) else right).numpy())
    else:
        shares = answer.softmax(-1)
        probability, best = shares.max(-1)
        found |= {"class": labels[best.numpy()], "probability": probability.numpy()}
        if probabilities:
            found["probabilities"] = shares.numpy()
        known = labels[right.numpy()]
    if inputs is None:
        found["target"] = known
    return found | {"outputs": labels}


def _single(values: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return the values of a single target as one column."""
    return values[:, 0] if values.ndim == 2 and values.shape[1] == 1 else values


def write(found: Mapping[str, npt.NDArray[Any]], out: Path) -> None:
    """Write the result of :func:`predict` as a table, .csv or .npz.

    Raises:
        ConfigError: a csv file has no room for it.
        RunError: the file cannot be written.
    """
    if out.suffix.lower() == ".npz":
        file = io.BytesIO()
        np.savez_compressed(file, **dict[str, Any](found))
        content = file.getvalue()
    else:
        content = _csv(found).encode()
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(out, content)
    except OSError as error:
        raise RunError(f"{out} cannot be written ({error.strerror or error}); choose another --out") from None


def _csv(found: Mapping[str, npt.NDArray[Any]]) -> str:
    """Return arrays as csv, with a column for each, or for each class, target or place of one with two axes."""
    columns = dict(_columns(found))
    text = io.StringIO()
    table = csv.writer(text, lineterminator="\n")
    table.writerow(map(_cell, columns))
    table.writerows(map(_cell, row) for row in zip(*(column.tolist() for column in columns.values()), strict=True))
    return text.getvalue()


def _columns(found: Mapping[str, npt.NDArray[Any]]) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    outputs = found["outputs"].tolist()
    for key, values in found.items():
        if key == "outputs":
            continue
        if values.ndim == 1:
            yield key, values
        elif values.ndim == 2:
            of_outputs = key == "probabilities" or "prediction" in found
            names = outputs if of_outputs and len(outputs) == values.shape[1] else range(values.shape[1])
            yield from ((f"{key}.{name}", column) for name, column in zip(names, values.T, strict=True))
        else:
            raise ConfigError(f"--out: {key} has the shape {values.shape}, which no csv file has; give a file .npz")


def _cell(value: Any) -> Any:
    """Return a cell as it is written: a text that looks like a formula behind an apostrophe, so that it stays one."""
    if isinstance(value, float):
        return f"{value:.10g}"
    if not isinstance(value, str):
        return value
    text = value.replace("\r\n", "\n").replace("\r", "\n")  # csv may leave \r without quotes, where it begins a row
    return f"'{text}" if FORMULA.match(value) else text
