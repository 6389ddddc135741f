"""Write the zip file of an artifact."""

import io
import os
import shutil
import stat
import tempfile
import zipfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from structlearn.arguments.secrets import hide_in_source
from structlearn.hpc.locks.atomic_write import replacing_atomically
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.jobs.artifact.anonymizer import ANONYMOUS
from structlearn.jobs.artifact.code_folder import may_be_data
from structlearn.jobs.artifact.contents import Contents
from structlearn.jobs.artifact.packages import format_requirements, list_packages
from structlearn.jobs.artifact.readme import RECORDS_ENTRY, REQUIREMENTS_ENTRY, format_readme
from structlearn.jobs.artifact.records import anonymize_records
from structlearn.jobs.sweep.planning.plan import Plan
from structlearn.jobs.sweep.state.collected_file import CollectedRun, write_collected_file
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

_COMMENT: Final = b"structlearn artifact"
"""The comment of the zip file, by which a later call knows that it may replace it."""


@dataclass(frozen=True)
class ArtifactSummary:
    """What the author should check. The field names are keys of ``collect --json``.

    Attributes:
        own_files: the entries that are the author's files, unchanged except for credentials.
        code_bytes: their size.
        possible_data: those of them that are neither sources nor settings by their names.
        left_out: the reason for each submitted file that is left out.
        mentions: for each entry that has any, the recorded names and folders, and the e-mail addresses, in it.
        gaps: a sentence on each thing that keeps a run from being repeated.
    """

    own_files: list[str]
    code_bytes: int
    possible_data: list[str]
    left_out: dict[str, str]
    mentions: dict[str, list[str]]
    gaps: list[str]


def check_artifact_path(file: Path) -> None:
    """Raise ConfigError unless the path is free for a zip file, or has an earlier artifact."""
    if file.suffix.lower() != ".zip" or os.path.isdir(file):  # noqa: PTH112 - never raises
        raise ConfigError(f"--artifact: got {file}; give the name of a zip file, such as artifact.zip")
    if os.path.lexists(file) and not _is_artifact(file):
        raise ConfigError(
            f"--artifact: {file} exists and was not written by collect; choose another name, or remove it"
        )


def _is_artifact(file: Path) -> bool:
    if not file.is_file():
        return False
    try:
        with zipfile.ZipFile(file) as archive:
            return archive.comment == _COMMENT
    except OSError, zipfile.BadZipFile:
        return False


def write_artifact(
    file: Path, folder: SweepFolder, states: Sequence[RunStatus]
) -> tuple[list[CollectedRun], ArtifactSummary]:
    """Write the artifact atomically. After an error, an earlier one is unchanged.

    Raises:
        ConfigError: no run has a record, the sweep's files are damaged, or its code is too large.
        RunError: the file cannot be written.
    """
    try:
        contents = Contents(folder, paused={state.id for state in states if state.kind == "paused"})
        file.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=file.parent, prefix=".artifact-") as scratch:
            records = Path(scratch, RECORDS_ENTRY)
            parts = write_collected_file(records, folder, states)
            if not any(part.record == "here" for part in parts):
                raise ConfigError(f"--artifact: no run of {folder.path} has a record; collect when runs have ended")
            versions, in_records = anonymize_records(records, contents.anonymizer)
            texts = _format_texts(contents, folder, parts, versions)
            own_entries = {
                entry: _without_credentials(entry, path, Path(scratch, str(number)))
                for number, (entry, path) in enumerate(contents.own_files.items())
            }
            _write_zip(file, {**texts, RECORDS_ENTRY: records, **own_entries})
        mentions = {entry: contents.anonymizer.find_mentions(text) for entry, text in texts.items()}
        mentions[RECORDS_ENTRY] = in_records
        for entry, path in contents.own_files.items():
            mentions[entry] = contents.anonymizer.find_mentions(path.read_bytes().decode(errors="replace"))
    except OSError as error:
        raise RunError(f"{file} cannot be written ({error}); free some space, or choose another --artifact") from None
    mentions = {entry: found for entry, found in mentions.items() if found}
    own_files = list(contents.own_files)
    doubtful = list(filter(may_be_data, own_files))
    return parts, ArtifactSummary(own_files, contents.code_bytes, doubtful, contents.left_out, mentions, contents.gaps)


def _format_texts(
    contents: Contents, folder: SweepFolder, parts: Sequence[CollectedRun], versions: Sequence[Mapping[str, str]]
) -> dict[str, str]:
    """Return the README, the requirements and the studies, by their entries."""
    submissions, gaps = folder.submissions(), list(contents.gaps)
    if count := sum(part.is_incomplete for part in parts):
        gaps.append(f"Unfinished, or without a record: {format_count(count, 'run')}.")
    if Plan(folder).outstanding():
        gaps.append("A search had not ended, so rows or winners are missing.")
    packages = list_packages(submissions, versions)
    readme = format_readme(
        contents,
        records=sum(part.record == "here" for part in parts),
        python=" and ".join(sorted({used["python"] for used in versions if used.get("python")})),
        packages=packages,
        is_debug=all(submission.cluster == "debug" for submission in submissions),
        gaps=gaps,
    )
    studies = {entry: study.text for entry, study in contents.studies.items()}
    return {"README.md": readme, REQUIREMENTS_ENTRY: format_requirements(packages), **studies}


def _without_credentials(entry: str, path: Path, copy: Path) -> Path:
    """Return a file of the author's, or `copy` with its text if that had a credential."""
    try:
        text = path.read_bytes().decode()
    except UnicodeDecodeError:
        return path
    hidden = hide_in_source(text, lambda _: ANONYMOUS, entry)
    if hidden == text:
        return path
    copy.write_bytes(hidden.encode())
    shutil.copymode(path, copy)
    return copy


def _write_zip(file: Path, entries: Mapping[str, str | Path]) -> None:
    with replacing_atomically(file) as temporary, temporary.open("wb") as stream:
        with zipfile.ZipFile(stream, "w") as archive:
            archive.comment = _COMMENT
            for name, content in entries.items():
                _write_entry(archive, name, content)
        stream.flush()
        os.fsync(stream.fileno())


def _write_entry(archive: zipfile.ZipFile, name: str, content: str | Path) -> None:
    entry = zipfile.ZipInfo(name.encode(errors="replace").decode())  # dated 1980: a local time tells the time zone
    entry.compress_type, mode = zipfile.ZIP_DEFLATED, 0o644
    if isinstance(content, Path):
        about = content.stat()
        entry.file_size = about.st_size  # it decides whether the entry needs ZIP64
        mode = 0o755 if about.st_mode & stat.S_IXUSR else mode
    entry.external_attr = (stat.S_IFREG | mode) << 16
    source = content.open("rb") if isinstance(content, Path) else io.BytesIO(content.encode(errors="replace"))
    with source, archive.open(entry, "w") as target:
        shutil.copyfileobj(source, target)
