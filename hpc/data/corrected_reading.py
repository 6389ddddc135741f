"""Compare the description of data, ``DataSet.metadata``, with the one that a run has stored.

A run whose checkpoint has `samples_may_differ` takes other samples only if they still suit its model, and says so.
"""

from collections.abc import Mapping
from typing import Any, Final

import numpy as np

from structlearn.hpc.config.data_files.plain_text import check_same_decoding
from structlearn.hpc.config.sections.data import DataConfig, Tabular, TextFiles
from structlearn.hpc.config.sections.data_images import ImageFolders

CORRECTED_READING: Final = (
    "now reads these data otherwise than when the run began, or they have changed, so the held-out samples may "
    "include some that it has trained on; for scores that you can trust, train it again in a new run_dir"
)
"""What it says. This follows the word "structlearn"."""
_TOLERANCE: Final = 0.25
"""The standard deviations by which a mean or a deviation may move, as it does if some samples are left out."""
_TABLE_ADVICE: Final = (
    ". If the file is unchanged, structlearn now takes another sheet, or reads 1.234 otherwise: keep only the sheet "
    "that was trained on, or give evaluate the earlier mark as data.decimal"
)


def check_names_decoded_alike(config: DataConfig, found: Mapping[str, Any], known: Mapping[str, Any]) -> None:
    """Raise EncodingError if a model knows the classes, columns or categories of data as another encoding has them."""
    if isinstance(config, Tabular | TextFiles | ImageFolders):
        check_same_decoding(config.root, _names(found), _names(known), config.encoding)


def _names(description: Mapping[str, Any]) -> list[str]:
    columns = description.get("encoding", ())
    categories = (value for column in columns for value in column.get("values", ()))
    return [*description["labels"], *(column["name"] for column in columns), *categories]


def describe_misfit(config: DataConfig, found: Mapping[str, Any], known: Mapping[str, Any], *, is_tree: bool) -> str:
    """Return a clause that says why other samples do not suit a model; empty if they do.

    Args:
        config: the run's section ``data``.
        found: the description of the samples.
        known: that of the model's training data.
        is_tree: whether the shape is that of one collated batch, which padding may change.
    """
    from structlearn.hpc.data.tables.target_classes import spell_as_trained  # it loads pandas

    if tuple(known["labels"]) not in {tuple(found["labels"]), spell_as_trained(found["labels"], known["labels"])}:
        return "their classes or targets are others"
    if not is_tree and list(found["input_shape"]) != list(known["input_shape"]):
        cause = f"their shape is {tuple(found['input_shape'])}, and was {tuple(known['input_shape'])}"
    else:
        cause = _describe_other_columns(found, known) or _describe_other_scale(config, found, known)
    return cause + _TABLE_ADVICE if cause and isinstance(config, Tabular) else cause


def _describe_other_columns(found: Mapping[str, Any], known: Mapping[str, Any]) -> str:
    for key in ("columns", "input_names", "target_names"):
        if key in known and list(known[key]) != list(found.get(key, ())):
            return "their columns or categories are others, or in another order"
    for ours, theirs in zip(found.get("encoding", ()), known.get("encoding", ()), strict=False):
        if any(ours.get(key) != theirs.get(key) for key in ("kind", "minus")):
            return f"the column {ours['name']!r} has another type or offset"
    return ""


def _describe_other_scale(config: DataConfig, found: Mapping[str, Any], known: Mapping[str, Any]) -> str:
    may_be_stated = getattr(config, "normalize", "channel") is None  # by the model, and so no statistics of the data
    if not may_be_stated and not _have_same_scale(found, known):
        return "their inputs have another mean or standard deviation"
    if "targets" in found and "targets" in known and not _have_same_scale(found["targets"], known["targets"]):
        return "their targets have another mean or standard deviation"
    return ""


def _have_same_scale(found: Mapping[str, Any], known: Mapping[str, Any]) -> bool:
    ours, theirs = (np.array([np.ravel(each["mean"]), np.ravel(each["std"])]) for each in (found, known))
    if ours.shape != theirs.shape:
        return False
    return bool((np.abs(ours - theirs) <= _TOLERANCE * np.minimum(ours[1], theirs[1])).all())
