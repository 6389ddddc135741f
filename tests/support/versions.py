"""Marks for tests that ask more than the lowest allowed version of a library gives (``make lowest``)."""

from importlib.metadata import version

import pytest
from packaging.version import Version


def skip_before(library: str, release: str, reason: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test if the installed library is older than this release."""
    installed = version(library)
    is_older = Version(installed).release < Version(release).release
    return pytest.mark.skipif(is_older, reason=f"{library} {installed} {reason}")
