"""What a logger calls a run: its variant, its swept values and its seed. W&B needs that before there is a record."""

import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

import yaml

from structlearn.analysis.exports.history import display_name
from structlearn.analysis.exports.tensorboard_files import folder_name
from structlearn.analysis.records.discovery import parse_variant
from structlearn.analysis.records.reader import parse_yaml
from structlearn.analysis.records.record_schema import PLAN_FILE, SWEEP_DIR, VARIANT_FILE
from structlearn.arguments.secrets import HIDDEN, hide_in_text, hide_in_values

_MAX_LABEL_BYTES: Final = 200
"""A file's name has at most 255."""
_FOLDERS: Final = re.compile(r"(?<![\w./:])(?:~\w*|\.\.)?/(?:[^=,]*/)?")
"""The folders of a path outside the working directory, which may name the user."""


def read_variant(run_dir: Path) -> str:
    """Return the name of a run's variant; empty if it has none."""
    file = run_dir / VARIANT_FILE
    variant = parse_variant(file.read_bytes()) if file.is_file() else None
    return variant[1] if variant else ""


def run_name(run_dir: Path) -> str:
    """Return a run's label in its sweep, or else its variant and its folder."""
    folder = run_dir.name.encode(errors="backslashreplace").decode()
    return _sweep_label(run_dir) or display_name(folder, read_variant(run_dir))


def link_by_name(folder: Path) -> None:
    """Link a run's folder of event files into that of its sweep, because TensorBoard names a run by its path.

    The link ends in the run's id: an edit of the sweep may give its label to another run.

    Raises:
        OSError: If the link cannot be made.
    """
    run_dir = folder.parent
    label = _sweep_label(run_dir).encode()[:_MAX_LABEL_BYTES].decode(errors="ignore")
    if not label:
        return
    links, suffix = run_dir.parent / folder.name, f" ({run_dir.name})"
    links.mkdir(exist_ok=True)
    for earlier in list(links.iterdir()):
        if earlier.name.endswith(suffix) and earlier.is_symlink():
            earlier.unlink()
    target = Path("..", run_dir.name, folder.name, folder_name(read_variant(run_dir)))
    (links / (folder_name(label) + suffix)).symlink_to(target, target_is_directory=True)


def _sweep_label(run_dir: Path) -> str:
    """Return the label that `status` shows, with the seed, and without secrets and folders; empty outside a sweep."""
    with suppress(OSError, LookupError, ValueError, TypeError, yaml.YAMLError):
        entry = json.loads((run_dir.parent / SWEEP_DIR / PLAN_FILE).read_bytes())["runs"][run_dir.name]
        config = parse_yaml((run_dir / "config.yaml").read_text(encoding="utf-8"))
        label, variant, secrets = entry["label"], read_variant(run_dir), dict[str, str]()
        hide_in_values(entry.get("values", {}), lambda secret: secrets.setdefault(secret, HIDDEN))
        for secret in sorted(secrets, key=len, reverse=True):  # a label shortens the keys that give them away
            label = label.replace(secret, HIDDEN)
        values = _FOLDERS.sub("", hide_in_text(label.removeprefix(variant), lambda _: HIDDEN)).split()
        if "seed" in config and not any(value.startswith("seed=") for value in values):
            values.append(f"seed={config['seed']}")
        return " ".join([variant, *values]).strip().encode(errors="backslashreplace").decode()
    return ""
