"""Shorten paths to their last part, because folders may name a paper's author."""

import re
from pathlib import PurePosixPath
from typing import Any, Final

_WORD: Final = re.compile(r"""[^\s,;=()\[\]{}'"`]+""")
_CERTAIN_PATH: Final = re.compile(r"(~\w*|\.{1,2}|\$\w+)?/\.?\w.*|(?!https?:|doi\b|10\.\d).+/[^/]*\.[a-z]\w{0,11}[.:]?")
"""A word that begins as a path does, or ends with a file's suffix. `val/loss`, `w/o` and a cited address do not."""
_NO_PATH: Final = re.compile(r"[\d./]+|(train|val|valid|validation|eval|dev|test)/\w+")
"""A fraction, or a score as scripts name it."""


def hide_folders(sentence: str) -> str:
    """Shorten those words of a sentence that can only be paths."""
    return _WORD.sub(lambda word: _last_part(word[0]) if _CERTAIN_PATH.fullmatch(word[0]) else word[0], sentence)


def hide_all_folders(text: str) -> str:
    """Shorten each word with a slash, in a command or a run's message."""
    return _WORD.sub(lambda word: _last_part(word[0]), text)


def without_folders(value: Any) -> Any:
    """Return a configuration's value with short paths, also inside lists and sections. A path may contain spaces."""
    if isinstance(value, dict):
        return {key: without_folders(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [without_folders(inner) for inner in value]
    if not isinstance(value, str):
        return value
    if value.startswith("["):  # a list, as `flatten_config` writes it
        return re.sub(r'"([^"]*)"', lambda item: _last_part(item[1]), value)
    return _last_part(value)


def _last_part(path: str) -> str:
    return PurePosixPath(path).name if "/" in path and not _NO_PATH.fullmatch(path) else path
