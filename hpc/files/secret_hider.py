"""Take secrets out of the texts that records and collected files store."""

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from structlearn.arguments.secrets import KnownSecrets, has_secrets
from structlearn.hpc.config.yaml_io import dump_yaml, parse_yaml
from structlearn.hpc.run_folder import CONFIG_FILE
from structlearn.hpc.runtime.errors import ConfigError

_NEXT_ENTRY: Final = re.compile(r"\n(?=[^\s-])")


class SecretHider(KnownSecrets):
    """Learns the secrets of stored configurations, and hides them in any stored text."""

    def learn_config(self, text: str) -> None:
        """Note the secrets of a configuration in YAML. A damaged one counts as a message."""
        if any(map(_may_have_secrets, _NEXT_ENTRY.split(text))):
            try:
                self.learn_settings(parse_yaml(text, CONFIG_FILE))
            except ConfigError:
                self.learn_messages(text)

    def learn_record(self, attributes: Mapping[str, Any], changes: Mapping[str, Iterable[bytes]]) -> None:
        """Note a record's secrets: in its configuration, the defaults of custom methods, and its /changes."""
        self.learn_config(_decode(attributes.get("config", "")))
        self.learn_settings(_parse_json(attributes.get("custom_methods", "")))
        for column in ("before", "after"):
            for key, text in zip(changes.get("key", ()), changes.get(column, ()), strict=False):
                self.learn_settings(_parse_json(text), _decode(key))

    def edit(self, name: str, content: bytes) -> bytes:
        """Return an attribute, a text file or an item of a column; as it is if it has no secret."""
        text = content.decode(errors="surrogateescape")
        if name in {"config", CONFIG_FILE}:
            hidden = self._hide_in_yaml(text)
        elif name.endswith(".jsonl"):
            hidden = "\n".join(map(self._hide_in_json, text.split("\n")))
        else:
            hidden = self._hide_in_json(text)
        return hidden.encode(errors="surrogateescape")

    def _hide_in_yaml(self, text: str) -> str:
        with suppress(ConfigError):
            values = parse_yaml(text, CONFIG_FILE)
            hidden = self.hide(values)
            return text if _are_alike(hidden, values) else dump_yaml(hidden)
        return str(self.hide(text))

    def _hide_in_json(self, text: str) -> str:
        if text.startswith(("{", "[")):
            with suppress(ValueError):
                values = json.loads(text)
                hidden = self.hide(values)
                return text if _are_alike(hidden, values) else json.dumps(hidden)
        return str(self.hide(text))


def _decode(text: object) -> str:
    return text.decode(errors="replace") if isinstance(text, bytes) else str(text)


def _parse_json(text: object) -> Any:
    with suppress(ValueError):
        return json.loads(_decode(text))
    return _decode(text)


def _are_alike(one: Any, other: Any) -> bool:
    return repr(one) == repr(other)  # nan differs from itself


@lru_cache(maxsize=1000)
def _may_have_secrets(entry: str) -> bool:
    """Judge one top-level entry. The runs of a sweep share most of them, and parsing takes milliseconds."""
    try:
        return has_secrets(parse_yaml(entry, CONFIG_FILE))
    except ConfigError:  # it may refer to an anchor in another entry
        return True
