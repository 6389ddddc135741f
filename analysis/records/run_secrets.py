"""Give a loaded run stand-ins for its secrets: in an old record, and in the messages beside any record."""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import yaml

from structlearn.analysis.records.reader import RunRecord, parse_yaml
from structlearn.arguments.secrets import HIDDEN, KnownSecrets


def read_known_secrets(read_file: Callable[[str], bytes]) -> KnownSecrets:
    """Return the secrets of a run's `config.yaml`, given a function that reads the files of its folder."""
    known = KnownSecrets()
    known.learn_settings(_read_config(read_file))
    return known


def _read_config(read_file: Callable[[str], bytes]) -> Any:
    with suppress(yaml.YAMLError, ValueError, RecursionError):
        return parse_yaml(read_file("config.yaml").decode(errors="replace"))
    return None


def _fill_in(recorded: Any, given: Any) -> Any:
    """Return a record's settings with what `config.yaml` has in place of `hidden`: the secret, or its stand-in."""
    if isinstance(recorded, dict) and isinstance(given, dict):
        return {key: _fill_in(value, given.get(key)) for key, value in recorded.items()}
    if isinstance(recorded, list) and isinstance(given, list) and len(recorded) == len(given):
        return list(map(_fill_in, recorded, given, strict=True))
    if isinstance(recorded, str) and isinstance(given, str | int) and HIDDEN in recorded:
        return given if re.fullmatch(re.escape(recorded).replace(HIDDEN, ".+"), str(given), re.DOTALL) else recorded
    return recorded


def hide_run_secrets(run: RunRecord, read_file: Callable[[str], bytes]) -> RunRecord:
    """Return a run without secrets, so that old and new records of one setting agree."""
    given = _read_config(read_file) if re.search(rf"\b{HIDDEN}\b(?!:)", run.attributes["config"]) else None
    config, known = _fill_in(run.config, given) if given else run.config, KnownSecrets()
    known.learn_settings(given)
    known.learn_settings(config)
    if not known.has_found and config == run.config:
        return run
    config, attributes = known.hide(config), run.attributes
    if config != run.config:
        attributes = attributes | {"config": yaml.safe_dump(config, sort_keys=False)}
    return replace(
        run,
        config=config,
        attributes=attributes,
        status=(run.status[0], known.hide(run.status[1])),
        warnings=tuple(known.hide(run.warnings)),
        notes=tuple(known.hide(run.notes)),
    )
