"""The identity of a run: the values that decide its result, and their hash, the ``run_id``.

Checkpoints and the folders of a sweep are named by it, so it must not change when the program does. A key is therefore
hashed only where it differs from its *original* default: that of its field or, if the default has changed since, the
oldest value in ``default_sets.py``. Adding a key leaves all identities as they are, and changing a default changes
only those of new runs. The keys of the released versions, which are always hashed, are in ``identity_keys.py``.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from typing import Any, Final

from structlearn.arguments.exchange_labels import respell_exchanges
from structlearn.arguments.secrets import without_secrets
from structlearn.hpc.config.default_sets import VERSION_KEY, first_change
from structlearn.hpc.config.dotted_keys import FoundSection, flatten_keys, iter_sections
from structlearn.hpc.config.identity_keys import ALWAYS_HASHED
from structlearn.hpc.config.input_paths import with_original_paths
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import HOST_BUCKET_MB, Sync
from structlearn.hpc.config.sections.model import BuiltinModel, default_norm

NON_IDENTITY_KEYS: Final = frozenset(
    {
        "run_dir",
        # The original paths are hashed in place of the present ones.
        "original_paths",
        # Where the values of the other keys came from. The values themselves are hashed.
        VERSION_KEY,
        # Which model is selected at the end: training is the same.
        "answer",
        # How batches reach the device: they are bit-identical.
        "data.placement",
        "data.prefetch",
        "data.threads",
        "data.workers",
        "data.stage",
        # How a file's bytes become text: the fingerprint shows whether the samples are the same.
        "data.encoding",
        # How often checkpoints are written, and how many are kept.
        "checkpoint.every_epochs",
        "checkpoint.every_steps",
        "checkpoint.keep",
        "checkpoint.min_interval_s",
        # Who else receives the record's numbers.
        "loggers",
        # Which rank computes where, and how long it waits for the others.
        "compute.share_devices",
        "compute.deadline_s",
        # How sums are sent: only rounding differs. A run must be able to resume after a library's crash.
        "compute.backend",
        "compute.device_pointers",
    }
)
"""Keys that do not affect the result of a run: with other values it is the same experiment, and is resumed.

``data.root`` may change too, except for its last components if it names the user's own files (`DataFacts`).
``compute.threads`` may not, because it changes the order of sums, nor may ``record.every_steps``: the record would
change its interval halfway.
"""


_IGNORED_BESIDE: Final = {
    "penalties.share": "strength",
    "regularizers.share": "strength",
    "regularizers.first_layer": "layers",
}
"""Added keys that have no effect, and are not hashed, where another key of their section is set."""


def run_identity(config: Config) -> dict[str, Any]:
    """Return the values that decide the result of a run, by dotted key."""
    values = flatten_keys(_section_identity(FoundSection(with_original_paths(config))))
    if isinstance(config.model, BuiltinModel) and config.model.norm == default_norm(config.model):
        del values["model.norm"]
    if isinstance(config.exchange, Sync) and config.exchange.bucket_mb is None:
        values["exchange.bucket_mb"] = HOST_BUCKET_MB  # it follows the backend, which is no part of the identity
    # The data's folder does not matter: the run's fingerprint shows whether the data are the same. But the name of the
    # user's own file is all that tells one experiment from another.
    user_files = {f"data.{key}": name for key, name in config.data.facts.user_files.items()}
    if "data.root" not in user_files:
        values.pop("data.root", None)
    values.update(user_files)
    return values


def compute_run_id(config: Config) -> str:
    """Return the twelve hexadecimal digits that name the experiment: the hash of its :func:`run_identity`."""
    return hash_identity(run_identity(config))


def hash_identity(identity: Mapping[str, Any]) -> str:
    """Hash plain values to twelve hexadecimal digits."""
    canonical = json.dumps(identity, sort_keys=True, separators=(",", ":"))
    return hashlib.blake2b(canonical.encode(), digest_size=6).hexdigest()


def identity_differences(old: Config, new: Config, skip: Callable[[str], bool] = lambda _: False) -> list[str]:
    """Return one line for each key of :func:`run_identity` in which two configurations differ, unless it is skipped."""
    before, after = dict(run_identity(old)), dict(run_identity(new))
    for identity in (before, after):
        if "exchange.name" in identity:
            identity["exchange.name"] = respell_exchanges(identity["exchange.name"])
    missing = "(not set)"
    shown_before, shown_after = without_secrets(before), without_secrets(after)
    return [
        f"{key}: {shown_before.get(key, missing)!r} in the folder, {shown_after.get(key, missing)!r} given"
        for key in sorted(before.keys() | after.keys())
        # The old one has stand-ins for its secrets if only the run's record is left.
        if before.get(key, missing) not in (after.get(key, missing), shown_after.get(key, missing)) and not skip(key)
    ]


def added_key_defaults(config: Config) -> dict[str, dict[str, Any]]:
    """Return the original default of each key that an older record may lack, for the record's ``added_keys``.

    With these, ``analysis`` compares an older record with this one without a table of its own. The result maps a
    condition (``optimizer.name=adam``; empty: none) to the dotted keys that exist under it, with their defaults.
    """
    added: dict[str, dict[str, Any]] = {}
    conditions: dict[str, str] = {}
    for found in iter_sections(config):
        outer = conditions.get(found.path.rpartition(".")[0], "")
        name = getattr(found.section, "name", None)
        condition = conditions[found.path] = outer if name is None else f"{found.prefix}name={name}"
        for key in _hashable_keys(found):
            default = MISSING if _is_always_hashed(found, key) else _original_default(found, key)
            is_container = is_dataclass(default) and not hasattr(default, "name")  # its keys are listed one by one
            if default is not MISSING and not is_container:
                added.setdefault(condition, {})[found.prefix + key] = _to_plain(default)
    return added


def _section_identity(found: FoundSection) -> dict[str, Any]:
    """Return the hashed keys of a section as nested plain values."""
    values: dict[str, Any] = {}
    for key in _hashable_keys(found):
        value, always = getattr(found.section, key), _is_always_hashed(found, key)
        default = MISSING if always else _original_default(found, key)
        if is_dataclass(value):
            inner = _section_identity(found.child(key, value))
            if type(default) is type(value) and getattr(default, "name", None) == getattr(value, "name", None):
                inner.pop("name", None)  # the default choice
                values |= {key: inner} if inner else {}
            else:
                values[key] = inner
        elif isinstance(value, tuple) and any(map(is_dataclass, value)):
            values[key] = [_section_identity(found.child(key, each)) for each in value]
        elif always or not (is_overridden(found, key) or _to_plain(value) == _to_plain(default)):
            values[key] = _to_plain(value)
    return values


def _hashable_keys(found: FoundSection) -> list[str]:
    return [field.name for field in fields(found.section) if found.path_of(field.name) not in NON_IDENTITY_KEYS]


def _is_always_hashed(found: FoundSection, key: str) -> bool:
    return key == "name" or (found.path, found.choice, key) in ALWAYS_HASHED


def is_overridden(found: FoundSection, key: str) -> bool:
    """Return whether another key of the section is given, beside which this one has no effect."""
    return getattr(found.section, _IGNORED_BESIDE.get(found.path_of(key), ""), None) is not None


def _original_default(found: FoundSection, key: str) -> Any:
    """Return the value of a key that gives the behavior from before it existed; MISSING if it is required."""
    if change := first_change(found.path_of(key), found.choice):
        return change.before
    field = type(found.section).__pydantic_fields__[key]
    return MISSING if field.is_required() else field.default_factory() if field.default_factory else field.default


def _to_plain(value: Any) -> Any:
    """Convert tuples to lists and sections to dicts, at any depth."""
    if isinstance(value, tuple | list):
        return [_to_plain(each) for each in value]
    if isinstance(value, dict):
        return {key: _to_plain(each) for key, each in value.items()}
    return (
        {field.name: _to_plain(getattr(value, field.name)) for field in fields(value)} if is_dataclass(value) else value
    )
