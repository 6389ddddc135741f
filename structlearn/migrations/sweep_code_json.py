"""``sweep/code.json``. Up to version 0.2, a sweep kept only one checksum for each module or script."""

import json
from pathlib import Path


def read_named_checksums(metadata: Path) -> dict[str, str]:
    """Return the checksums that a sweep has by the names of its modules and scripts; none if the file is unreadable."""
    try:
        return dict(json.loads((metadata / "code.json").read_bytes()))
    except OSError, ValueError, TypeError:
        return {}
