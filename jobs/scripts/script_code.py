"""Let a script run the code that was submitted. Python reads the copies through an overlay; a shell gets the text."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

from structlearn.hpc.code_copy.names import SETTINGS_SUFFIXES, names_in_words
from structlearn.hpc.code_copy.overlay import canonical_path, overlay_variables
from structlearn.hpc.code_copy.run_code import begin_run_code, confirm_copies, find_edits, submitted_snapshot
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CODE_READS_LOG, read_status
from structlearn.hpc.run_warnings import clear_warnings, save_warnings
from structlearn.hpc.runtime.console import print_notice
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.program_check import find_module, find_script

_POSIX_SHELLS: Final = frozenset({"sh", "bash", "dash", "ksh", "zsh"})
_MAX_ARGUMENT_BYTES: Final = 100_000
"""Linux allows 128 KiB."""
_WEIGHTS_SUFFIXES: Final = frozenset({".pt", ".pth", ".ckpt", ".safetensors"})


def script_names(launch: ScriptLaunch, run_id: str) -> tuple[str, ...]:
    """Return the names of a command's code and settings. What is in the run's own folder is an output."""
    assignments = [f"{name}={value}" for name, value in launch.variables.items()]
    names = {find_script(launch.words), *names_in_words([*assignments, *launch.words])}
    if module := find_module(launch.words):
        names.add(f"{module}.__main__:")
    elif not find_script(launch.words) and launch.words[0] in _console_scripts():
        names.add(f"{_console_scripts()[launch.words[0]]}:")
    return tuple(sorted(name for name in names if name and run_id not in name))


@cache
def _console_scripts() -> dict[str, str]:
    """Return the module of each installed command, which may be that of an editable project."""
    return {entry.name: entry.module for entry in metadata.entry_points(group="console_scripts")}


class ScriptCode:
    """The code of one attempt of a script."""

    def __init__(self, run_dir: Path, launch: ScriptLaunch) -> None:
        self._run_dir, self._launch, self._store = run_dir, launch, CodeStore(run_dir.parent)
        self._identifier = submitted_snapshot(run_dir)
        self._snapshot = self._store.load(self._identifier)
        self._inlined, self._words = self._inline_shell_script() or ("", launch.words)

    def apply(self, env: Mapping[str, str]) -> tuple[ScriptLaunch, dict[str, str]]:
        """Return the launch and the environment with which the script uses the copies."""
        variables = {}
        if self._snapshot and self._snapshot.checksums:
            reads = self._run_dir.absolute() / CODE_READS_LOG
            variables = overlay_variables(env, str(self._store.snapshot_file(self._identifier)), str(reads))
        return replace(self._launch, words=self._words), {**env, **variables}

    def begin(self) -> None:
        """Note the code before the script starts, and warn of edits that no copy can hide."""
        names = script_names(self._launch, self._run_dir.name)
        files = self._snapshot.checksums_of(names) if self._snapshot else {}
        has_python = "python" in self._launch.words[0] or any(file.endswith(".py") for file in files)

        def reads_copy(file: str) -> bool:
            if file.endswith(SETTINGS_SUFFIXES):  # the program may be an installed one in Python
                return has_python or not find_script(self._launch.words)
            return file == self._inlined or not file.endswith((".sh", ".bash", ".R", ".jl", ".js"))

        clear_warnings(self._run_dir, "attempt")
        self._warn(begin_run_code(self._run_dir, names, resumes=self._has_checkpoint(), reads_copy=reads_copy))

    def confirm(self) -> None:
        """Once the script has a result, correct the code by what Python has really read."""
        self._warn(confirm_copies(self._run_dir, certain=[self._inlined]))

    def _warn(self, warnings: list[str]) -> None:
        save_warnings(self._run_dir, warnings, "attempt")
        for warning in warnings:
            print_notice(f"warning: {warning}")

    def _has_checkpoint(self) -> bool:
        """Return whether the script has something to resume from, as far as its folder shows."""
        if read_status(self._run_dir).get("saves_itself") or any((self._run_dir / CHECKPOINTS_DIR).glob("*")):
            return True
        return any(file.suffix in _WEIGHTS_SUFFIXES for file in self._run_dir.rglob("*"))

    def _inline_shell_script(self) -> tuple[str, list[str]] | None:
        """If the command is a shell script that was edited, return its name, and words that run its submitted text."""
        snapshot, words, script = self._snapshot, self._launch.words, find_script(self._launch.words)
        if snapshot is None or script.endswith(".py"):
            return None
        root = snapshot.directory
        behind = snapshot.names.get(script, ())
        name = next((file for file in behind if canonical_path(root / file) == canonical_path(root / script)), "")
        copy = self._store.copy_of(snapshot, name)
        if copy is None or copy.stat().st_size > _MAX_ARGUMENT_BYTES:
            return None
        text, position = copy.read_text(errors="surrogateescape"), words.index(script)
        shell = words[:position]
        if not shell and text.startswith("#!"):
            shell = shlex.split(text[2:].partition("\n")[0])
        is_shell = any(Path(word).name in _POSIX_SHELLS for word in shell)
        if not is_shell or not find_edits(self._store, snapshot, {name: snapshot.checksums[name]}):
            return None
        # After -c, only $0 has the script's path, by which it may find its folder.
        text = re.sub(r"(\$\{?)BASH_SOURCE(\[0\]|\b(?!\[))", r"\g<1>0", text)
        return name, [*shell, "-c", text, *words[position:]]
