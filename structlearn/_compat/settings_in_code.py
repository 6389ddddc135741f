"""Version 0.3 has copied the YAML files that Python code spells out, also if git ignores them. So they still are."""

import re
from typing import Final

_SETTINGS_PATH: Final = re.compile(r"conf|cfg|settings|param", re.IGNORECASE)


def is_settings_path(text: str) -> bool:
    """Return whether a string in the user's code is the path of such a file."""
    return text.endswith((".yaml", ".yml")) and bool(_SETTINGS_PATH.search(text))
