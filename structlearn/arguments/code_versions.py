"""When runs mix versions of the user's code or data. `submit`, `status` and the reports share this rule."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

HARMLESS_FILE: Final = "harmless.json"
_MAX_LISTED: Final = 4


@dataclass
class HarmlessEdits:
    """The content of ``sweep/harmless.json``: for each file, the groups of checksums that count as one version."""

    groups: dict[str, list[list[str]]] = field(default_factory=dict)

    def read(self, content: bytes) -> None:
        """Add the declarations in a file. Raises ValueError, TypeError or AttributeError if it is damaged."""
        for file, groups in json.loads(content).items():
            for group in groups:
                self.declare(file, map(str, group))

    def declare(self, file: str, checksums: Iterable[str]) -> None:
        """Let some versions of a file, and all that count as one of them, count as one."""
        joined, others = set(checksums), []
        for group in self.groups.get(file, ()):
            if joined.isdisjoint(group):
                others.append(group)
            else:
                joined.update(group)
        self.groups[file] = [*others, sorted(joined)]

    def versions(self, file: str, checksums: Iterable[str]) -> list[str]:
        """Return the distinct versions among some checksums of a file, in their order."""
        first = {checksum: group[0] for group in self.groups.get(file, ()) for checksum in group}
        return list(dict.fromkeys(first.get(checksum, checksum) for checksum in checksums))

    def merge(self, files: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
        """Return :meth:`versions` for each of a run's files."""
        return {file: self.versions(file, checksums) for file, checksums in files.items()}


def mixed_files(codes: Iterable[Mapping[str, Sequence[str]]]) -> set[str]:
    """Return the files that have several checksums, given each run's checksums by file."""
    versions: dict[str, set[str]] = {}
    for files in codes:
        for file, checksums in files.items():
            versions.setdefault(file, set()).update(checksums)
    return {file for file, checksums in versions.items() if len(checksums) > 1}


def list_files(files: Iterable[str]) -> str:
    """Join the first few names of files."""
    names = sorted(files)
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return "".join(filter(str.isprintable, ", ".join(names[:_MAX_LISTED]))) + more
