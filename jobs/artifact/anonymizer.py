"""Replace paths, names and secrets, alike in the records and in the study.

Names are replaced only in messages and in paths outside the project. Elsewhere they would change results: a user may be
called adam, and a host gpu.
"""

import itertools
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import PurePath
from typing import Any, Final

from structlearn.arguments.secrets import hide_in_text, hide_in_values, hide_known_secrets
from structlearn.hpc.config.yaml_io import UnquotedWord
from structlearn.jobs.artifact.private_facts import PUBLIC_RESOURCES, PrivateFacts
from structlearn.jobs.artifact.stored_runs import StoredRun

ANONYMOUS: Final = "anonymous"
RUNS_DIR: Final = "runs"
_PATH_START: Final = r"""(?:(?<![^\s"'`=:,;(\[<>@|])|(?<=file://))"""
_PATH_REST: Final = r"""[^\s"'`:,;()\[\]{}<>|]"""
_PATH: Final = rf"(?:~[a-z]*|\.\.)?/(?!/){_PATH_REST}+"
_SYSTEM_FOLDERS: Final = ("/bin/", "/usr/bin/", "/dev/null", "/dev/std")
_EMAIL: Final = re.compile(r"(?<![\w.+-])[\w.+-]+@[A-Za-z][\w-]*(\.[\w-]+)*\.[A-Za-z]{2,}\b")
_ABOVE_RUN_KEYS: Final = (
    r"sweep\.(variants\.[^.]+(\.(grid|zip|random|tune))?|grid|zip|random|exclude|tuning\.proxy)|"
    r"runs\.\w+((\.shared_with)?\.values)?|point|space|proxy|inherited|(trials|shared_with)\.values"
)
"""Where a sweep file, the list of runs and a tuned cell have keys of a run. A script's `trainer.loggers` is none."""
_SITE_KEY: Final = re.compile(
    rf"^\.(({_ABOVE_RUN_KEYS})\.)?(loggers|resources\.(?!({'|'.join(PUBLIC_RESOURCES)})\.)[^.]+)\.", re.IGNORECASE
)


class Anonymizer:
    """Rewrites the texts and values of one sweep.

    Args:
        facts: what to replace.
        runs: the sweep's runs. Their inputs get the first names.
        code_files: the files of the code, relative to the project.
    """

    def __init__(self, facts: PrivateFacts, runs: Sequence[StoredRun], code_files: Iterable[str]) -> None:
        self._facts = facts
        self._secrets: dict[str, str] = {}
        for run in runs:
            hide_in_values(run.config, lambda secret: self._secrets.setdefault(secret, ANONYMOUS))
        self._code = {str(path) for file in code_files for path in (file, *PurePath(file).parents)}
        self._sweep_dirs = sorted(map(self._absolute, facts.sweep_dirs), key=len, reverse=True)
        self._run_ids = {run.planned.id for run in runs}
        self._names = re.compile(rf"(?<![A-Za-z0-9])(?:{_any_of(facts.names)})(?![A-Za-z0-9])")
        self._labels = re.compile(rf"(?<![\w-])(?:{_any_of(facts.resource_labels)})(?!\S)")
        texts = list(dict.fromkeys(text for run in runs for _, text in run.texts()))
        self._run_texts = set(texts)
        paths = [text for text in texts if re.match(_PATH, text) and not re.search(r"\{|:[/~.]", text)]
        # Only a path that is known can be told from the text around it if it has spaces or brackets.
        unusual = [
            path for path in (*paths, *facts.projects, *self._sweep_dirs) if not re.fullmatch(f"{_PATH}|/", path)
        ]
        self._paths = re.compile(rf"{_PATH_START}(?:(?:{_any_of(unusual)}){_PATH_REST}*|{_PATH})")
        self._outside: dict[str, str] = {}
        self._taken = self._code | {os.path.relpath(self._absolute(text), facts.projects[0]) for text in texts}
        self.text = lru_cache(maxsize=10_000)(self._rewrite_text)
        """Return a value or a label without paths, addresses and secrets."""
        for text in sorted([*paths, *_enclosing_folders(runs)]):  # a folder comes before its files
            self.text(text)

    def message(self, text: str) -> str:
        """Return a warning or a note, also without names, and without secrets that it quotes."""
        return self._names.sub(ANONYMOUS, self.text(hide_known_secrets(text, self._secrets)))

    def values(self, value: Any, key: str = "") -> Any:
        """Return nested values with rewritten texts, and without secrets, loggers and a site's resources."""
        return self._rewrite_values(hide_in_values(value, _anonymous, key), key)

    def _rewrite_values(self, value: Any, key: str) -> Any:
        if isinstance(value, Mapping):
            are_variants = key.lower() == ".sweep.variants"  # their names may hold dots
            return {
                self.values(name): self._rewrite_values(inner, f"{key}.{'NAME' if are_variants else name}")
                for name, inner in value.items()
                if not _SITE_KEY.search(f"{key}.{name}.")
            }
        if isinstance(value, list):
            return [self._rewrite_values(item, key) for item in value]
        return self.text(value) if isinstance(value, str) and not isinstance(value, UnquotedWord) else value

    def place_of(self, given: str, path: str) -> str:
        """Return where a run of the artifact finds a file that has this `path` relative to a `given` one."""
        if not given or PurePath(path).is_absolute():
            return self.text(path)
        place = self.text(given)
        return os.path.normpath(PurePath(place, path if place == given else self._names.sub(ANONYMOUS, path)))

    def code_name(self, file: str) -> str:
        """Return the name of a file of the code. The way to one outside the project may lead through a home folder."""
        return self._names.sub(ANONYMOUS, file) if file.startswith(os.pardir) else file

    def find_mentions(self, text: str) -> list[str]:
        """Return the recorded names and folders, and the e-mail addresses, in a text that stays as it is."""
        found = {match[0] for pattern in (self._names, _EMAIL) for match in pattern.finditer(text)}
        return sorted(found | {folder for folder in self._facts.projects if folder in text and folder != os.sep})

    def _rewrite_text(self, text: str) -> str:
        text = hide_in_text(self._as_in_runs(text), _anonymous)
        text = self._labels.sub(lambda match: f"{match[0].partition('=')[0]}={ANONYMOUS}", text)
        return _EMAIL.sub(ANONYMOUS, self._paths.sub(self._replace_path, text))

    def _as_in_runs(self, text: str) -> str:
        """Return a path that a sweep file gives with `~` or a variable as its runs have it, and else without names."""
        if text in self._run_texts:
            return text
        expanded = os.path.expanduser(os.path.expandvars(text))  # noqa: PTH111 - never raises
        if expanded in self._run_texts:
            return expanded
        return self._names.sub(ANONYMOUS, text) if re.match(r"\$\{?\w+\}?/", text) else text

    def _absolute(self, path: str) -> str:
        return os.path.normpath(PurePath(self._facts.projects[0], os.path.expanduser(path)))  # noqa: PTH111 - never raises

    def _replace_path(self, match: re.Match[str]) -> str:
        given = match[0]
        is_word = given.rfind("/") == 0 and not os.path.lexists(given) and given not in self._facts.projects
        if given.startswith(_SYSTEM_FOLDERS) or is_word:  # such as the pattern /bias
            return given
        name = self._rename_path(PurePath(self._absolute(given)))
        if name in self._code and PurePath(name).suffix and match.start() == 0 and os.access(given, os.X_OK):
            return f"./{name}"  # a command would look for a bare name on the PATH
        return f"{name}/" if given.endswith("/") else name

    def _rename_path(self, path: PurePath) -> str:
        for folder in filter(path.is_relative_to, self._sweep_dirs):
            parts = path.relative_to(folder).parts
            if not parts or parts[0] in self._run_ids:
                return str(PurePath(RUNS_DIR, *parts))
        for project in self._facts.projects:
            name = os.path.relpath(os.path.realpath(path), project)
            if name in self._code:
                return self.code_name(name)
        if path.parent.name == "bin":  # a program of the author's environment
            return path.name
        for project in filter(path.is_relative_to, self._facts.projects):
            return self._names.sub(ANONYMOUS, str(path.relative_to(project)))
        return self._rename_outside(path)

    def _rename_outside(self, path: PurePath) -> str:
        """Return a place below data/. The last part stays, because it names a data set in tables."""
        for known in map(str, (path, *path.parents)):
            if known in self._outside:
                return self._names.sub(ANONYMOUS, str(self._outside[known] / path.relative_to(known)))
        name = self._names.sub(ANONYMOUS, path.name)
        places = itertools.chain([f"data/{name}"], (f"data/{number}/{name}" for number in itertools.count(2)))
        place = self._outside[str(path)] = next(place for place in places if place not in self._taken)
        self._taken.add(place)
        return place


def _enclosing_folders(runs: Sequence[StoredRun]) -> set[str]:
    """Return the folders that must move as a whole, such as that above `train/*.bin` if runs have read `val/` too."""
    folders = set()
    for run in runs:
        for _, given, path in run.recorded_inputs():
            levels = PurePath(path).parts.count(os.pardir)
            if levels > 1 and re.match(_PATH, given):
                folders.add(os.path.normpath(PurePath(given, *[os.pardir] * levels)))
    return folders


def _anonymous(_secret: str) -> str:
    return ANONYMOUS


def _any_of(texts: Iterable[str]) -> str:
    """Return a pattern that prefers the longest of some texts; without any, it matches nothing."""
    return "|".join(map(re.escape, sorted(texts, key=len, reverse=True))) or "(?!)"
