"""Rewrite a collected file without what identifies its author. Measurements stay as they are."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from structlearn.arguments.tuning_file import TUNING_FILE
from structlearn.hpc.config.yaml_io import dump_yaml, parse_yaml
from structlearn.hpc.run_folder import CONFIG_FILE, WARNINGS_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.artifact.anonymizer import RUNS_DIR, Anonymizer
from structlearn.jobs.artifact.packages import RECORDED_PACKAGES, public_version
from structlearn.jobs.sweep.file.code_section import CODE_SECTION, script_has_code_key
from structlearn.jobs.sweep.state.attempts import ATTEMPTS_FILE
from structlearn.jobs.sweep.state.stored_file import StoredFile
from structlearn.jobs.sweep.state.strip_paths import STORED_FILE, rewrite_texts
from structlearn.jobs.sweep.state.sweep_folder import SUBMISSIONS_FILE
from structlearn.tuning_loader import encode_tuning_file, parse_tuning_file

_EMPTIED: Final = ("git_commit", "error", "reason")
"""An error may quote anything, such as a host that no file names."""
_PRIVATE_KEYS: Final = (*_EMPTIED, "host", "pid", "user", "commit", "copied_from", "last_lines")
_ATTEMPT_KEYS: Final = ("began", "ended", "code", "how", "place", "step", "cause")


def anonymize_records(file: Path, anonymizer: Anonymizer) -> tuple[list[dict[str, Any]], list[str]]:
    """Rewrite a collected file in place; return its distinct `versions`, and the names left in the user's values."""
    editor = _TextEditor(anonymizer)
    rewrite_texts(file, file, editor.edit, columns=True)
    return editor.versions, sorted(editor.mentions)


def anonymize_sweep_file(values: Mapping[str, Any], anonymizer: Anonymizer) -> dict[str, Any]:
    """Return the values of a submitted sweep file, without the files that an artifact holds in another form."""
    kept: dict[str, Any] = dict(values, run_dir=f"{RUNS_DIR}/tuning")
    kept["sweep"] = {key: value for key, value in (kept.get("sweep") or {}).items() if key != "published"}
    if not script_has_code_key(values):
        kept.pop(CODE_SECTION, None)
    return dict(anonymizer.values(kept))


class _TextEditor:
    def __init__(self, anonymizer: Anonymizer) -> None:
        self._anonymizer = anonymizer
        self._last_config = ("", "")
        self.versions: list[dict[str, Any]] = []
        self.mentions: set[str] = set()

    def edit(self, name: str, content: bytes) -> bytes:
        """Return an attribute, a text file or an item of a column. What cannot be parsed is left out."""
        edited = self._edit_text(name, content.decode(errors="replace"))
        self.mentions.update(self._anonymizer.find_mentions(edited))
        return edited.encode(errors="replace")

    def _edit_text(self, name: str, text: str) -> str:
        if name in _EMPTIED:
            return ""
        if name == "folder":
            return RUNS_DIR
        if name in {"config", CONFIG_FILE}:
            return self._edit_config(text.rstrip("\n") + "\n")
        if name.endswith(".jsonl"):
            return "\n".join(filter(None, (self._edit_json(name, line) for line in text.split("\n"))))
        if name.endswith(".json") or text.startswith('{"'):
            return self._edit_json(name, text)
        return self._anonymizer.text(text)

    def _edit_config(self, text: str) -> str:
        if text != self._last_config[0]:  # a run's file and its record mostly have the same
            edited = ""
            with suppress(ConfigError, LookupError, TypeError):  # damaged, or a script has written its own there
                config = parse_yaml(text, CONFIG_FILE)
                run_dir = f"{RUNS_DIR}/{Path(config['run_dir']).name}"
                edited = dump_yaml(self._anonymizer.values(config) | {"run_dir": run_dir})
            self._last_config = text, edited
        return self._last_config[1]

    def _edit_json(self, name: str, text: str) -> str:
        try:
            values = json.loads(text)
            edited = self._edit_tuning(text) if name == TUNING_FILE else self._edit_values(name, values)
        except ValueError, LookupError, TypeError, AttributeError:
            return ""
        return text if edited == values else json.dumps(edited)

    def _edit_values(self, name: str, values: Any) -> Any:
        if name == SUBMISSIONS_FILE:
            return _public_submission(values)
        if name == ATTEMPTS_FILE:
            version = public_version(values.get("code_version", ""))
            return _select(values, _ATTEMPT_KEYS) | {"job": "", "code_version": version}
        if name == WARNINGS_FILE:
            return {kind: list(map(self._anonymizer.message, texts)) for kind, texts in values.items()}
        if name == "versions":
            values = values | {
                key: public_version(values[key]) for key in (*RECORDED_PACKAGES, "mpi") if values.get(key)
            }
            if values not in self.versions:
                self.versions.append(values)
        elif name == STORED_FILE:
            return self._edit_stored_file(values)
        elif name.endswith((".json", ".jsonl")) and isinstance(values, dict):
            values = {key: value for key, value in values.items() if key not in _PRIVATE_KEYS}
        return self._anonymizer.values(values)

    def _edit_tuning(self, text: str) -> dict[str, Any]:
        tuning = parse_tuning_file(text)
        tuning.files = list(map(self._edit_stored_file, tuning.files))
        tuning.cells = [replace(cell, error="", sweep_file="") for cell in tuning.cells]
        tuning.scores = [score for score in tuning.scores if not score.error]
        for cell in tuning.cells:
            cell.trials = [replace(trial, refusal="") for trial in cell.trials]
            cell.edge_facts = [replace(edge, error="") for edge in cell.edge_facts]
        values = encode_tuning_file(replace(tuning, ended_climbs=[]))  # the cells have their trials
        return values | {key: self._anonymizer.values(values[key]) for key in ("cells", "changes", "unannounced")}

    def _edit_stored_file(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        file = StoredFile.decode(stored)
        values, draws = anonymize_sweep_file(file.values, self._anonymizer), self._anonymizer.values(file.kept_draws)
        return StoredFile(file.script, values["run_dir"], values, None, "", draws).encode()


def _public_submission(values: Mapping[str, Any]) -> dict[str, Any]:
    origin = values.get("origin", {})
    public: dict[str, Any] = {key: public_version(origin[key]) for key in ("code", "python") if key in origin}
    public["packages"] = {name: public_version(version) for name, version in origin.get("packages", {}).items()}
    jobs = {str(number): runs for number, runs in enumerate(values["jobs"].values())}  # a job's name has its cluster's
    return _select(values, ("time", "cluster")) | {"jobs": jobs, "origin": public}


def _select(values: Mapping[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {key: values[key] for key in keys if key in values}
