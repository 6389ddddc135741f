"""The provenance of a report: the runs, files and versions behind each number.

It also tells the user when a report replaces that of other runs, and which files remain from it. Nothing is deleted.
"""

import hashlib
import json
import platform
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from structlearn.analysis.records.reader import parse_code_files, parse_yaml
from structlearn.analysis.records.record_schema import CODE_ATTRIBUTES, CODE_FILES, SCHEMA_VERSIONS

if TYPE_CHECKING:
    from structlearn.analysis.load import Records

PROVENANCE_FILE = "provenance.json"
_TOOLS = ("structlearn", "h5py", "numpy", "pandas", "matplotlib", "jinja2")

_SUFFIXES: Final = frozenset({".csv", ".md", ".pdf", ".png", ".tex"})
_MAX_LISTED: Final = 6


def build_provenance(records: "Records") -> dict[str, Any]:
    """Return run ids, hashes of files and configs, and package versions. The result is deterministic."""
    codes, files = {}, {}
    if CODE_FILES in records.runs:
        for run, checksum, text, commit, dirty in records.runs[["run", *CODE_ATTRIBUTES]].dropna().to_numpy():
            codes[run] = {"code_checksum": checksum, "git_commit": commit, "git_dirty": bool(dirty)}
            files[checksum] = parse_code_files(text)
    return {
        "source": records.name,
        "runs": [_run_entry(source) | codes.get(source["run"], {}) for source in records.sources.to_dict("records")],
        **({CODE_FILES: files} if files else {}),
        "problems": [str(problem) for problem in records.problems],
        "reader": {"schema_versions": list(SCHEMA_VERSIONS), "tools": tool_versions()},
    }


def write_provenance(records: "Records", file: Path) -> Path:
    """Write the provenance as JSON."""
    text = json.dumps(build_provenance(records), indent=2, sort_keys=True, ensure_ascii=False)
    file.write_text(text + "\n", encoding="utf-8", newline="\n")
    return file


def tool_versions() -> dict[str, str]:
    """Return the versions of the installed packages that read the records and draw the figures."""
    found = {"python": platform.python_version()}
    for name in _TOOLS:
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:  # from a source tree, without an installation
            continue
    return found


def _run_entry(source: dict[Any, Any]) -> dict[str, Any]:
    """Return one run's entry. `settings_sha256` is the same for runs that differ in seed and folder only."""
    config = parse_yaml(source["config"])
    same = {key: value for key, value in config.items() if key not in ("seed", "run_dir")}
    return {
        "run": source["run"],
        "run_id": source["run_id"],
        "file": source["file"],
        "bytes": int(source["bytes"]),
        "sha256": source["sha256"],
        "config_sha256": _sha256_of_text(source["config"]),
        "settings_sha256": _sha256_of_text(json.dumps(same, sort_keys=True, default=str)),
        "versions": json.loads(source["versions"]),
    }


def _sha256_of_text(text: str) -> str:
    return hashlib.sha256(text.encode("utf-8")).hexdigest()


@dataclass(frozen=True)
class ReportFolder:
    """What a report's folder holds at one moment."""

    source: str
    """The name of the folder or file that its report was made from; empty if it holds no report."""
    run_ids: frozenset[str]
    files: dict[str, int]
    """The modification time of each table and figure."""

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Read a folder. One that is missing or unreadable holds no report."""
        try:
            about = json.loads((folder / PROVENANCE_FILE).read_bytes())
            source, run_ids = str(about["source"]), frozenset(run["run_id"] for run in about["runs"])
            files = {each.name: each.stat().st_mtime_ns for each in folder.iterdir() if each.suffix in _SUFFIXES}
        except OSError, ValueError, LookupError, TypeError:
            return cls("", frozenset(), {})
        return cls(source, run_ids, files)


def describe_replacement(before: ReportFolder, after: ReportFolder) -> str:
    """Return a note if the folder held a report of other runs, else an empty string."""
    if not before.run_ids or (before.source == after.source and before.run_ids & after.run_ids):
        return ""
    note = f"note: this replaces an earlier report of {before.source}; to keep several reports, give each its own --out"
    if left := sorted(name for name, time in before.files.items() if after.files.get(name) == time):
        more = f" and {len(left) - _MAX_LISTED} more" if len(left) > _MAX_LISTED else ""
        note += f". These older files are not part of the new one: {', '.join(left[:_MAX_LISTED])}{more}"
    return note
