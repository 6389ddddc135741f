"""Give a loaded run stand-ins for its secrets: in an old record, and in the messages beside any record."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import yaml

from structlearn.analysis.records.reader import RunRecord, parse_yaml
from structlearn.arguments.secrets import KnownSecrets


def read_known_secrets(read_file: Callable[[str], bytes]) -> KnownSecrets:
    """Return the secrets of a run's `config.yaml`, given a function that reads the files of its folder."""
    known = KnownSecrets()
    with suppress(yaml.YAMLError, ValueError, RecursionError):
        known.learn_settings(parse_yaml(read_file("config.yaml").decode(errors="replace")))
    return known


def hide_run_secrets(run: RunRecord, read_file: Callable[[str], bytes]) -> RunRecord:
    """Return a run without secrets, so that old and new records of one setting agree."""
    has_stand_ins = "hidden-" in run.attributes["config"]
    known = read_known_secrets(read_file) if has_stand_ins else KnownSecrets()
    known.learn_settings(run.config)
    if not known.has_found:
        return run
    config, attributes = known.hide(run.config), run.attributes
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
