"""Lay out one version of the code in an artifact, without the data and secrets that `code.include` may have copied."""

import ast
import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePath

from structlearn.arguments.python_source import parse_python
from structlearn.hpc.code_copy.overlay.files import MAX_TEXT_BYTES, SETTINGS_SUFFIXES, SOURCE_SUFFIXES, YAML_SUFFIXES
from structlearn.hpc.code_copy.project_files import ProjectFiles, has_data_suffix, is_in_secret_folder, is_secret
from structlearn.hpc.config.yaml_io import load_yaml
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.artifact.anonymizer import Anonymizer
from structlearn.jobs.artifact.code_versions import CodeVersion
from structlearn.jobs.artifact.stored_runs import StoredRun


@dataclass
class CodeFolder:
    """A folder of the artifact from which studies are submitted.

    Attributes:
        working_dir: the entry that stands for the directory of the submission.
        files: where the content of each entry is.
        left_out: the reason for each entry that is left out.
        search_path: what `PYTHONPATH` needs, relative to the working directory.
    """

    working_dir: str = os.curdir
    files: dict[str, Path] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    search_path: list[str] = field(default_factory=list)

    def entry(self, name: str) -> str:
        """Return the entry of a file that is named relative to the working directory."""
        return os.path.normpath(PurePath(self.working_dir, name))


def lay_out_code(
    version: CodeVersion, top: str, runs: Sequence[StoredRun], presets: Collection[str], anonymizer: Anonymizer
) -> CodeFolder:
    """Return the entries of a version below the folder `top`. Raises OSError."""
    sorter = _FileSorter(version, runs, presets)
    reasons = {file: sorter.reason_to_omit(file) for file in sorted(version.files)}
    kept = {file: version.files[file] for file, reason in reasons.items() if not reason}
    search_path = find_search_path(version, kept)
    linked: dict[str, Path] = {}
    for link, target in version.snapshot.links.items():  # not every program that unpacks a zip file makes links
        linked |= {link + file.removeprefix(target): kept[file] for file in kept if file.startswith(f"{target}/")}
    depth = max(PurePath(file).parts.count(os.pardir) for file in (*reasons, *linked))
    folder = CodeFolder(str(PurePath(top, *_name_levels(version, depth))))
    folder.files = {folder.entry(anonymizer.code_name(file)): path for file, path in (kept | linked).items()}
    folder.left_out = {folder.entry(anonymizer.code_name(file)): reason for file, reason in reasons.items() if reason}
    folder.search_path = list(map(anonymizer.code_name, search_path))
    return folder


def _name_levels(version: CodeVersion, depth: int) -> list[str]:
    """Return names for the project's folder and those above it. Only a package keeps its own, which imports need."""
    real, names = PurePath(version.snapshot.root).parts, []
    for level in range(depth):
        name = real[-1 - level] if "../" * level + "__init__.py" in version.files else "project"
        while any(file.startswith("../" * (level + 1) + f"{name}/") for file in version.files):
            name += "_"
        names.append(name)
    return names[::-1]


class _FileSorter:
    def __init__(self, version: CodeVersion, runs: Sequence[StoredRun], presets: Collection[str]) -> None:
        self._version, self._root = version, Path(version.snapshot.root)
        self._presets = {os.path.realpath(self._root / preset) for preset in presets}
        texts = {item for run in runs for item in run.texts()}
        texts |= {("", word.rpartition("=")[2]) for run in runs if run.launch for word in run.launch.words}
        paths = {(key, os.path.relpath(self._root / text, self._root)) for key, text in texts}
        paths = {(key, path) for key, path in paths if PurePath(path).name not in {"", os.pardir}}
        self._inputs = {path for _, path in paths}
        data = [self._root / path for key, path in paths if key.startswith("data")]
        self._project = ProjectFiles(self._root, (), data)

    def reason_to_omit(self, file: str) -> str:
        """Return why a file stays out; empty if it does not."""
        is_used, original = file in self._version.used, os.path.normpath(self._root / file)
        if is_used and file.endswith(".py"):
            return ""
        if is_secret(file) or is_in_secret_folder(file) or PurePath(file).name.startswith("."):
            return "secret"
        if original in self._presets or (not is_used and _has_site_settings(self._version.files[file])):
            return "cluster settings"
        if self._project.is_data(original) or self._is_other_data(file):
            return "data"
        is_unread = not is_used and may_be_data(file)
        return "read by no run" if is_unread and not self._version.files[file].read_bytes().startswith(b"#!") else ""

    def _is_other_data(self, file: str) -> bool:
        if file.endswith(SOURCE_SUFFIXES):
            return False
        if has_data_suffix(file) or self._version.files[file].stat().st_size > MAX_TEXT_BYTES:
            return True
        content = self._version.files[file].read_bytes()
        if file.endswith(SETTINGS_SUFFIXES) or content.startswith(b"#!"):
            return False
        return b"\0" in content or not self._inputs.isdisjoint([file, *map(str, PurePath(file).parents)])


def may_be_data(file: str) -> bool:
    """Return whether only its author can tell if a small text file is data: it may as well be a list of classes."""
    is_code = file.endswith((*SOURCE_SUFFIXES, *SETTINGS_SUFFIXES)) and not file.endswith(".json")
    return not is_code and not PurePath(file).name.lower().startswith(("readme", "licen", "copying", "requirements"))


def _has_site_settings(file: Path) -> bool:
    """Return whether a file is a sweep file, which may have an account, a partition and paths."""
    if file.name.endswith(YAML_SUFFIXES):
        with suppress(ConfigError):
            values = load_yaml(file)
            return isinstance(values, dict) and not {"sweep", "resources", "run_dir"}.isdisjoint(values)
    return False


def find_search_path(version: CodeVersion, kept: Mapping[str, Path]) -> list[str]:
    """Return the folders from which the used modules were imported, as through `PYTHONPATH` or an editable package."""
    modules = sorted(file for file in version.used if file.endswith(".py") and file in kept)
    imported = {name[:-1].partition(".")[0] for name in version.snapshot.names if name.endswith(":")}
    for file in modules:
        imported |= _imported_packages(kept[file])
    folders: dict[str, None] = {}
    for file in modules:
        module = PurePath(file).with_suffix("")
        tops = [path for path in (module, *module.parents) if str(path.parent / "__init__.py") not in kept]
        named = [path for path in tops if path.name in imported]
        packages = [path for path in tops if str(path / "__init__.py") in kept]
        # Without a regular package the outermost name counts, so that utils/random.py hides no library.
        top = next((path for path in named if path in packages), None) or next(reversed(packages + named), None)
        if top:
            folders[str(top.parent)] = None
    return list(folders)


def _imported_packages(file: Path) -> set[str]:
    names = set()
    with suppress(SyntaxError, ValueError, RecursionError):
        for node in ast.walk(parse_python(file.read_bytes())):
            if isinstance(node, ast.Import):
                names |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names.add(node.module)
    return {name.partition(".")[0] for name in names}
