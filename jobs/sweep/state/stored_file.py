"""A sweep file as it was submitted, kept in the sweep's folder so that jobs can make further runs of it."""

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple, Self

from structlearn.arguments.secrets import has_secrets
from structlearn.arguments.stored_json import from_json, to_json
from structlearn.hpc.config.identity import hash_identity
from structlearn.hpc.config.yaml_io import UnquotedWord
from structlearn.hpc.locks.atomic_write import write_atomically
from structlearn.hpc.locks.private_files import close_folder_to_others
from structlearn.hpc.runtime.path_checks import is_existing_folder, path_exists
from structlearn.jobs.sweep.file.expansion import SweepSource, parse_sweep
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.file.script_runs import ScriptKind
from structlearn.jobs.sweep.file.training_runs import TrainingKind
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

_WORD: Final = "!word"
_ITEMS: Final = "!items"


class StoredFile(NamedTuple):
    """A submitted sweep file.

    Attributes:
        script: whether its runs are those of a script.
        run_dir: the sweep's folder as the file names it.
        values: its values with the overrides, and with the site preset applied to `resources`.
        site: the path of that preset.
        directory: the directory that its relative paths refer to.
        kept_draws: for tuned variants by name, the draws from earlier files that they try too.
    """

    script: Annotated[bool, "script"]
    run_dir: Annotated[str, "run_dir"]
    values: Annotated[dict[str, Any], "values"]
    site: Annotated[str | None, "site"]
    directory: Annotated[str, "directory"]
    kept_draws: Annotated[Mapping[str, Sequence[dict[str, Any]]], "kept_draws"]

    @classmethod
    def of(cls, source: SweepSource, resources: Resources) -> Self:
        """Return the stored form of a sweep file, whose jobs keep these resources even if the site preset changes."""
        values = source.values | source.sections | {"resources": asdict(resources) | {"site": None}}
        kept = {name: search.kept_draws for name, search in source.searches.items() if search.kept_draws}
        return cls(
            isinstance(source.kind, ScriptKind), str(source.folder), values, resources.site, str(Path.cwd()), kept
        )

    @classmethod
    def decode(cls, stored: Mapping[str, Any]) -> Self:
        """Undo :meth:`encode`. Raises ValueError or TypeError if it is damaged."""
        return from_json(cls, json.loads(json.dumps(stored), object_hook=decode_object))

    def encode(self) -> dict[str, Any]:
        """Return its JSON object."""
        return dict(encode_values(to_json(self)))

    @property
    def hash(self) -> str:
        """The name under which it is kept. The order of its keys counts."""
        return hash_identity({"file": self._text()})

    def save(self, folder: SweepFolder) -> str:
        """Keep it in the sweep's folder, once for each content, and return its hash. A secret closes the folder."""
        path = folder.stored_files / f"{self.hash}.json"
        if not path_exists(path):
            folder.stored_files.mkdir(parents=True, exist_ok=True)
            if has_secrets([self.values, self.kept_draws]):
                close_folder_to_others(folder.path)
            write_atomically(path, self._text())
        return path.stem

    def _text(self) -> str:
        return json.dumps(self.encode()) + "\n"

    def in_directory(self) -> contextlib.AbstractContextManager[None]:
        """Change to the directory from which it was submitted."""
        if is_existing_folder(Path(self.directory)):
            return contextlib.chdir(self.directory)
        return contextlib.nullcontext()

    def parse(self, folder: Path, draws: Sequence[dict[str, Any]] | None = None) -> SweepSource:
        """Return the checked file, for the sweep's absolute `folder`. Call this `in_directory`. Raises ConfigError."""
        values, run_dir = self.values, Path(self.run_dir)
        if run_dir.resolve() != folder.resolve():  # it has been moved
            values, run_dir = values | {"run_dir": str(folder)}, folder
        source = parse_sweep(ScriptKind() if self.script else TrainingKind(), run_dir, values, draws)
        return source.with_kept_draws(self.kept_draws)


def encode_values(value: Any) -> Any:
    """Wrap what YAML has and JSON would lose: unquoted words such as `no`, and keys that are not text."""
    if isinstance(value, UnquotedWord):
        return {_WORD: str(value)}
    if isinstance(value, list | tuple):
        return list(map(encode_values, value))
    if not isinstance(value, Mapping):
        return value
    if all(type(key) is str and key not in {_WORD, _ITEMS} for key in value):
        return {key: encode_values(each) for key, each in value.items()}
    return {_ITEMS: encode_values(list(value.items()))}


def decode_object(value: dict[str, Any]) -> Any:
    """Undo `encode_values`, as the `object_hook` of a JSON parser."""
    return UnquotedWord(value[_WORD]) if _WORD in value else dict(value.get(_ITEMS, value))
