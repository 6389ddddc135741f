"""Renew the files in an output folder, so that it holds one state of a study and loses nothing of the user's.

`structlearn_files.json` in the folder maps each writer to the names and SHA-256 checksums of its files. A file that
matches its checksum is *generated*: it may be replaced, and its writer removes it once it is outdated. Any other file
is never removed, and is copied to `replaced/` before it is replaced. So without the manifest, nothing is removed.
"""

import hashlib
import itertools
import json
import re
import secrets
import shutil
import stat
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Final

MANIFEST: Final = "structlearn_files.json"  # not hidden, because uploads and copies often skip hidden files
BACKUP_FOLDER: Final = "replaced"


def renew_files(folder: Path, files: Mapping[str, bytes], writer: str, optional: str = "") -> list[str]:
    """Write files, and remove those that the same writer has left earlier; return notes for the user.

    Args:
        folder: Created if necessary.
        files: The content of each file, by its name.
        writer: Names the command or the call. Several writers can share a folder.
        optional: A regular expression for the names of the files that this writer makes only for some options or runs.
            No others are removed, whatever the manifest lists.
    """
    folder.mkdir(parents=True, exist_ok=True)
    manifest = _read_manifest(folder)
    generated = _find_generated(folder, manifest or {})
    removed, kept = _find_outdated(folder, files, {name for name in generated if generated[name] == writer}, optional)

    entries: dict[str, dict[str, str]] = {writer: {name: _checksum(content) for name, content in files.items()}}
    for owner, checksums in (manifest or {}).items():
        for name, checksum in checksums.items():
            if generated.get(name) == owner and name not in files and name not in removed:
                entries.setdefault(owner, {})[name] = checksum
    listing = (json.dumps(entries, indent=2, sort_keys=True) + "\n").encode()

    unknown = {name: content for name, content in files.items() if name not in generated}
    if manifest is None:
        unknown[MANIFEST] = listing
    copied = [name for name, content in unknown.items() if _back_up(folder / name, content)]
    # A link to a table, such as one in a paper's repository, stays a link. The manifest comes last: if this process
    # is killed before, the new files count as the user's.
    contents = {(folder / name).resolve(): content for name, content in files.items()}
    _replace_files(contents | {folder / MANIFEST: listing}, [folder / name for name in removed])

    notes = {
        f"removed from {folder}, because they are no longer part of the results": removed,
        f"not renewed in {folder}, and perhaps outdated; delete them if you do not need them": kept,
        f"replaced, but they were edited or of unknown origin, so {folder / BACKUP_FOLDER} has copies": copied,
    }
    return [f"files {text}: {', '.join(names)}" for text, names in notes.items() if names]


def files_of_other_writers(folder: Path, writer: str) -> list[str]:
    """Return the names of the generated files in a folder that another writer has made."""
    generated = _find_generated(folder, _read_manifest(folder) or {})
    return sorted(name for name, owner in generated.items() if owner != writer)


def _read_manifest(folder: Path) -> dict[str, dict[str, str]] | None:
    """Return the checksums by writer and name; None if the manifest is missing or damaged."""
    if not (folder / MANIFEST).is_file():
        return None
    try:
        manifest = json.loads((folder / MANIFEST).read_bytes())
    except OSError, ValueError:
        return None
    is_valid = isinstance(manifest, dict) and all(isinstance(entry, dict) for entry in manifest.values())
    return manifest if is_valid else None


def _find_generated(folder: Path, manifest: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    """Return the writer of each file that matches its checksum. Paths come from the folder, never from the manifest."""
    generated = {}
    for file in folder.iterdir():
        for writer, checksums in manifest.items():
            if file.name in checksums and file.is_file() and _checksum(file.read_bytes()) == checksums[file.name]:
                generated[file.name] = writer
    return generated


def _find_outdated(folder: Path, renewed: Container[str], own: set[str], optional: str) -> tuple[list[str], list[str]]:
    """Return the files that a writer may have made and does not renew: those to remove, and those to keep."""
    outdated, kept_stems = [], set()
    for file in sorted(folder.iterdir()):
        is_own, is_optional = file.name in own, re.fullmatch(optional, file.name)
        if file.name in renewed or not (is_own or is_optional):
            continue
        outdated.append(file)
        if not (is_own and is_optional) or file.is_symlink():
            kept_stems.add(file.stem)  # a float needs its PDF, so the files of one stem stay together
    return (
        [file.name for file in outdated if file.stem not in kept_stems],
        [file.name for file in outdated if file.stem in kept_stems],
    )


def _checksum(content: bytes) -> str:
    """Return a checksum that ignores the kind of line ends, which git and editors change."""
    return hashlib.sha256(content.replace(b"\r\n", b"\n")).hexdigest()


def _back_up(file: Path, new: bytes) -> bool:
    """Copy a file unless it is missing or already has its new content; return whether there is a copy."""
    try:
        is_file = stat.S_ISREG(file.stat().st_mode)  # `Path.is_file` would hide an error of the file system
    except FileNotFoundError, NotADirectoryError:
        return False
    if not is_file:
        return False
    old = file.read_bytes()
    if _checksum(old) == _checksum(new):
        return False
    backups = file.parent / BACKUP_FOLDER
    backups.mkdir(exist_ok=True)
    for number in itertools.count(1):
        copy = backups / (file.name if number == 1 else f"{file.stem}_{number}{file.suffix}")
        if not copy.exists() and not copy.is_symlink():
            copy.write_bytes(old)
        if copy.is_file() and not copy.is_symlink() and copy.read_bytes() == old:
            break
    return True


def _replace_files(contents: Mapping[Path, bytes], outdated: list[Path]) -> None:
    """Write all contents before any file changes, so that a full disk or an interrupt leaves the earlier state."""
    drafts: dict[Path, Path] = {}
    try:
        for file, content in contents.items():
            if file.exists() and not file.is_file() and not file.is_symlink():
                file.write_bytes(content)  # a device is never replaced, and a folder raises the usual error
                continue
            drafts[file] = file.with_name(f".structlearn-{secrets.token_hex(4)}.tmp")
            drafts[file].write_bytes(content)
            if file.is_file():
                shutil.copymode(file, drafts[file])
        for file in outdated:
            file.unlink()
        for file, draft in drafts.items():
            draft.replace(file)
    finally:
        for draft in drafts.values():
            draft.unlink(missing_ok=True)
