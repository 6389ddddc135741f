"""The identity of a run: the values that decide its result, and their hash, the ``run_id``."""

import hashlib
import json
from pathlib import Path
from typing import Any

from structlearn.hpc.config.dotted_keys import flatten_keys
from structlearn.hpc.config.loading import INSTEAD, LISTS, NEWER, NEWER_IN_LISTS, config_to_dict
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data import Tabular, TextFiles
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.config.sections.model import BuiltinModel, default_norm

NON_IDENTITY_KEYS = frozenset(
    {
        "run_dir",
        # Which of its networks the run ends with: all of them are the same.
        "answer",
        # How batches reach the device: they are the same, bit for bit.
        "data.placement",
        "data.prefetch",
        "data.threads",
        "data.stage",
        # How runs of earlier versions find their images: the fingerprint shows whether these are the same.
        "data.legacy_reader",
        # How often checkpoints are written, and how many are kept.
        "checkpoint.every_epochs",
        "checkpoint.every_steps",
        "checkpoint.keep",
        # Which rank computes where, and how long it waits for the others.
        "compute.share_devices",
        "compute.deadline_s",
        # How sums are sent: only rounding on a device differs. A run must be able to resume after a library's crash.
        "compute.device_pointers",
    }
)
"""Keys that do not change the results of a run: with other values it is the same experiment, and is resumed.

``data.root`` may change too, except for the last part of its path if the data are a text, a table or `images`.
``compute.threads`` may not, because it changes the order of sums, nor may ``record.every_steps``: the record would
change its step half-way.
"""


def _known(entry: Any) -> Any:
    """Return a section of a list without the newer keys that change nothing, or mean what earlier versions did."""
    newer = NEWER_IN_LISTS.get(str(entry["name"]), {}) if isinstance(entry, dict) else {}
    without = {key for key in newer if entry[key] == newer[key] or entry.get(INSTEAD.get(key, "")) is not None}
    return {key: value for key, value in entry.items() if key not in without} if newer else entry


def run_identity(config: Config) -> dict[str, Any]:
    """Return the flat values that decide the result of a run."""
    values = {key: value for key, value in flatten_keys(config_to_dict(config)).items() if key not in NON_IDENTITY_KEYS}
    values = {key: value for key, value in values.items() if key not in NEWER or value != NEWER[key]}
    values |= {key: [_known(each) for each in values[key]] for key in LISTS if key in values}
    if isinstance(config.model, BuiltinModel) and config.model.norm == default_norm(config.model):
        del values["model.norm"]
    # The folder of the data does not matter: the run's fingerprint shows whether the data are the same. But only the
    # name of a user's own file tells one experiment from another.
    if isinstance(config.data, (TextFiles, Tabular)) and config.data.root is not None:
        values["data.root"] = Path(config.data.root).name
    elif isinstance(config.data, CustomImages):
        values["data.root"] = Path(config.data.root).name.removesuffix(".h5")  # a folder and its packed file are alike
    else:
        values.pop("data.root", None)
    return values


def compute_run_id(config: Config) -> str:
    """Return twelve hexadecimal digits that name the experiment: a hash of its :func:`run_identity`."""
    canonical = json.dumps(run_identity(config), sort_keys=True, separators=(",", ":"))
    return hashlib.blake2b(canonical.encode(), digest_size=6).hexdigest()


def identity_differences(old: Config, new: Config) -> list[str]:
    """Return one line for each key of :func:`run_identity` on which two configurations differ."""
    before, after = run_identity(old), run_identity(new)
    missing = "(not set)"
    return [
        f"{key}: {before.get(key, missing)!r} in the folder, {after.get(key, missing)!r} given"
        for key in sorted(before.keys() | after.keys())
        if before.get(key, missing) != after.get(key, missing)
    ]
