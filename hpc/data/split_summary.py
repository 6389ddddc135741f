"""The message with which a run tells how many samples it trains, validates and tests on."""

from typing import Final

from structlearn.hpc.data.dataset import DataSet

FEW_VALIDATION_SAMPLES: Final = 100
"""Below this number, one sample changes the accuracy by more than a point."""


def describe_split(dataset: DataSet) -> str:
    """Return the sizes of the splits, with advice if the validation is too small to rely on."""
    valid, test = len(dataset.valid), len(dataset.test)
    train = "a stream" if dataset.train.is_stream else f"{len(dataset.train):,}"
    text = f"samples: {train} for training, {valid:,} for validation, {test:,} for the test"
    if 0 < valid < FEW_VALIDATION_SAMPLES and dataset.task in {"classification", "regression"}:
        text += (
            "\nwith so few validation samples, scores and the best epoch are noisy; "
            "add some, or hold out more with data.validation"
        )
    return text
