"""Every name, argument, command, flag and key of the last release is still offered, or the changelog names it."""

import re
from pathlib import Path

from structlearn import __version__
from tests.compat.surface import SURFACE, whole_surface

CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"


def words(text):
    return re.findall(r"\w+", text.replace("--", " ").replace("-", "_"))


def test_what_is_gone_is_named_in_the_changelog():
    gone = set(SURFACE.read_text().splitlines()) - whole_surface()
    # A name also stands for its members, arguments, flags and keys.
    roots = [line for line in gone if not any(line.startswith((f"{name}.", f"{name}(", f"{name} ")) for name in gone)]
    since_release = set(words(CHANGELOG.read_text("utf-8").partition(f"\n## {__version__}")[0]))
    unexplained = sorted(line for line in roots if words(line)[-1] not in since_release)
    assert not unexplained, "\n".join(unexplained)
