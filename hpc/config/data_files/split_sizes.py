"""Compute the sizes of the training, validation and test splits, and check that there are enough samples.

The configuration checks call these functions before any rank starts, with the counts from ``dataset_metadata.py``.
``structlearn.hpc.data`` calls them again for the loaded samples, and splits them by the same numbers.
"""

from structlearn.hpc.config.sections.data import DataConfig, InMemoryImages
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError

DEFAULT_TEST_FRACTION = 0.2  # scikit-learn has only the published test part: a fifth of it is the test set here


def split_sizes(config: DataConfig, train: int, valid: int | None, test: int | None) -> tuple[int, int, int]:
    """Return the numbers of training, validation and test samples.

    The test set is the published one, or else a fraction of all samples. The validation set is held out next, and
    ``train_size`` samples are drawn from the rest, so neither held-out set depends on ``train_size``.

    Args:
        config: the section ``data``.
        train: number of published training samples; of all samples if there is no test set.
        valid: number of published validation samples; None to hold some out.
        test: number of published test samples; None to hold some out.

    Raises:
        ConfigError: more samples are requested than exist.
    """
    if test is None:
        test = _held_out_count(train, held_out_test_fraction(config, has_validation=valid is not None), "data.test")
        train -= test
    if config.validation == 0:
        valid = 0
    elif valid is None:
        valid = _held_out_count(train, config.validation, "data.validation")
        train -= valid
    if config.train_size is None:
        return train, valid, test
    if config.train_size > train:
        raise ConfigError(
            f"data.train_size: got {config.train_size}, but {config.name} has {train} training samples beside "
            f"{valid} for validation and {test} for the test; lower it, or use null for all"
        )
    return config.train_size, valid, test


def held_out_test_fraction(config: DataConfig, *, has_validation: bool) -> float:
    """Return the fraction of the samples that becomes the test split, for data that have none."""
    fraction = config.facts.test_fraction
    if fraction is None:  # with a split for validation alone, all other samples are trained on
        return 0.0 if has_validation else DEFAULT_TEST_FRACTION
    return fraction


def _held_out_count(samples: int, fraction: float, key: str) -> int:
    """Return the size of a held-out fraction: at least one sample unless the fraction is zero, and never all."""
    count = max(1, round(samples * fraction)) if fraction else 0
    if count >= samples:
        raise ConfigError(
            f"{key}: {fraction} of {samples} samples leaves none to train on; lower it or give more samples"
        )
    return count


def steps_per_epoch(samples: int, batch_size: int, world_size: int, accumulate: int = 1) -> int:
    """Return the number of full global batches in an epoch. The remaining samples, which vary by epoch, are dropped.

    Args:
        samples: number of training samples.
        batch_size: samples in a mini-batch.
        world_size: number of ranks that train.
        accumulate: gradient accumulation steps.

    Raises:
        ConfigError: there is not even one full global batch.
    """
    steps = samples // (batch_size * world_size * accumulate)
    ranks = "1 rank" if world_size == 1 else f"each of {world_size} ranks"
    if steps == 0 and accumulate > 1:
        raise ConfigError(
            f"accumulate: {accumulate} batches of {batch_size} on {ranks} need "
            f"{batch_size * world_size * accumulate} training samples, but there are {samples}; accumulate fewer"
        )
    if steps == 0:
        most = samples // world_size
        advice = (
            f"lower data.batch_size to {most} or less" if most else f"start at most {format_count(samples, 'rank')}"
        )
        raise ConfigError(
            f"data.batch_size: {batch_size} on {ranks} needs {batch_size * world_size} "
            f"training samples, but there are {samples}; {advice}"
        )
    return steps


def check_padding(config: InMemoryImages, height: int, width: int) -> None:
    """Raise ConfigError if a random crop is larger than the images, or could contain only padding."""
    crop = config.augment.crop
    if crop is not None:
        if crop > min(height, width):
            raise ConfigError(
                f"data.augment.crop: got {crop}, but the images have {height} x {width} pixels; use "
                f"{min(height, width)} or less"
            )
        height = width = crop
    side = min(height, width)
    if config.augment.pad >= side:
        raise ConfigError(
            f"data.augment.pad: got {config.augment.pad}, but images of {height} x {width} pixels could "
            f"be cropped away altogether; use {side - 1} or less"
        )
