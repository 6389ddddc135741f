"""``structlearn predict``: write the predictions of a run's final model to a file."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.trained_run import check_ensemble_options, check_run_and_packages

OUTPUT_SUFFIXES: Final = (".csv", ".npz")


def predict_command(
    run_dir: Path,
    inputs: Path | None,
    out: Path,
    *,
    probabilities: bool,
    size: str | None = None,
    ensemble: bool = False,
    others: Sequence[Path] = (),
    encoding: str | None = None,
    new_categories: str | None = None,
) -> str:
    """Write the predictions, and return a description of the file.

    Args:
        run_dir: the run's folder.
        inputs: a table, an image, a folder of images, a packed file, or samples as JSON lines;
            None: the run's own test samples.
        out: the file to write, .csv or .npz.
        probabilities: also write the probability of every class.
        size: one of the run's `pruning.sizes`; None: the last.
        ensemble: average the seeds of a sweep, or of this run's setting.
        others: runs to average with this one.
        encoding: that of the text files that are read; None: the run's.
        new_categories: as `data.new_categories`; None: the run's.

    Raises:
        ConfigError: the folder does not exist, or a file has an unsupported type.
        RunError: torch is missing, or the prediction fails.
    """
    check_run_and_packages(run_dir, "predict", "train")
    if out.suffix.lower() not in OUTPUT_SUFFIXES or out.is_dir():
        raise ConfigError(f"--out: got {out}; give a file that ends in {' or '.join(OUTPUT_SUFFIXES)}")
    if inputs is not None and os.path.realpath(out) == os.path.realpath(inputs):
        raise ConfigError(f"--out: got {out}, which has the inputs and would be replaced; give another file")
    check_ensemble_options(others, ensemble=ensemble)
    from structlearn.hpc.trained.ensemble import find_members
    from structlearn.hpc.trained.predictions import predict_to_file

    members = find_members([run_dir, *others] if others else run_dir) if ensemble or others else []
    samples = predict_to_file(
        members or run_dir, inputs, out, probabilities=probabilities, size=size, encoding=encoding,
        new_categories=new_categories,
    )  # fmt: skip
    return f"predict: {out} ({samples:,} samples{f', the mean of {len(members):,} runs' * bool(members)})"
