"""Let a script run the code that was submitted. Python reads the copies through an overlay; a shell gets the text."""

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

from structlearn.arguments.code_versions import list_files
from structlearn.hpc.code_copy.checksums import file_checksum
from structlearn.hpc.code_copy.names import PROJECT, names_in_words
from structlearn.hpc.code_copy.overlay import overlay_variables
from structlearn.hpc.code_copy.overlay.files import canonical_path
from structlearn.hpc.code_copy.overlay.journal import Journal, process_name
from structlearn.hpc.code_copy.overlay.programs import KEEP_PYTHONPATH, describe_program, is_python_name, possible_paths
from structlearn.hpc.code_copy.overlay.project import SubmittedProject
from structlearn.hpc.code_copy.run_code import begin_run_code, submitted_snapshot
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.locks.atomic_write import open_atomically
from structlearn.hpc.run_folder import CHECKPOINTS_DIR, CODE_READS_LOG, SHELL_SCRIPT_LOG, read_status
from structlearn.hpc.run_warnings import clear_warnings
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.program_check import find_module, find_script
from structlearn.jobs.scripts.python_path import replaces_python_path

_POSIX_SHELLS: Final = frozenset({"sh", "bash", "dash", "ksh", "zsh"})
_SHELL_SUFFIXES: Final = (".sh", ".bash", ".zsh", ".slurm", ".sbatch", ".mk")
_BASH_SOURCE: Final = re.compile(rb"(\$\{?)BASH_SOURCE(\[0\]|\b(?!\[))")
_STARTS_ITSELF: Final = re.compile(rb'(?m)(^\s*|\b(exec|bash|sh|zsh|source|srun) [^\n#()]*)"?\$\{?0\}?"?(\s|;|$)')
_WEIGHTS_SUFFIXES: Final = frozenset({".pt", ".pth", ".ckpt", ".safetensors"})


def script_names(launch: ScriptLaunch, run_id: str) -> tuple[str, ...]:
    """Return the names of a command's code and settings. What is in the run's own folder is an output."""
    assignments = [f"{name}={value}" for name, value in launch.variables.items()]
    names = {find_script(launch.words), PROJECT, *names_in_words([*assignments, *launch.words])}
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
        self._journal = Journal(str(run_dir.absolute() / CODE_READS_LOG))
        self._has_other_program = False

    def begin(self) -> None:
        """Note the code before the script starts. Raises RunError if an edited file has lost its copy."""
        clear_warnings(self._run_dir, "attempt")
        names = script_names(self._launch, self._run_dir.name)
        words = [*self._launch.variables.values(), *self._launch.words[1:]]
        arguments = dict.fromkeys(text for word in words for text in (word, word.partition("=")[2]))
        begin_run_code(self._run_dir, names, resumes=self._has_checkpoint(), arguments=arguments)

    def apply(self, env: Mapping[str, str]) -> tuple[ScriptLaunch, dict[str, str]]:
        """Return the launch and the environment with which the script uses the copies, and note its start.

        Raises:
            RunError: the script would read edited modules from the disk.
        """
        if self._snapshot is None:
            return self._launch, dict(env)
        snapshot_file = str(self._store.snapshot_file(self._identifier))
        env = {**env, **overlay_variables(env, snapshot_file, self._journal.path)}
        inlined, words = self._inline_shell_script() or ("", self._launch.words)
        assignments = [f"{name}={value}" for name, value in self._launch.variables.items()]
        scripts = list(self._shell_texts(inlined))
        if any(map(replaces_python_path, [" ".join(self._launch.words), *scripts])):
            self._refuse_edited_modules(SubmittedProject(snapshot_file, self._journal.path))
        text = "\n".join([*assignments, *scripts])
        if fields := describe_program(self._launch.words, env, text):
            self._journal.add_timed("program", **fields)
            self._has_other_program = True
        return replace(self._launch, words=words), env

    def note_pythons(self, pid: int) -> None:
        """Note the Pythons that a shell has started below a process. One that has lost the overlay leaves no trace."""
        if not self._has_other_program:
            return
        with suppress(OSError):  # it has ended, or this is not Linux
            if is_python_name(Path(f"/proc/{pid}/exe").readlink().name):
                words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ")
                self._journal.add("python", python=process_name(pid), words=possible_paths(words))
                return
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                self.note_pythons(int(child))

    def _refuse_edited_modules(self, project: SubmittedProject) -> None:
        """Raise RunError if a module behind the command differs from the copy that a Python would get of it."""
        assert self._snapshot is not None
        edited = []
        for name, checksum in self._snapshot.checksums_of(script_names(self._launch, self._run_dir.name)).items():
            has_copy = name.endswith(".py") and name in project.copies and project.copy_for(name)[0]
            if has_copy and file_checksum(Path(project.path(name))) != checksum:
                edited.append(name)
        if edited:
            raise RunError(
                f"the code of {list_files(edited)} has changed since submit, and the command replaces PYTHONPATH, "
                f"or ignores it as python -I and env -i do; {KEEP_PYTHONPATH}, or call retry --failed to train the "
                f"present code"
            )

    def _shell_texts(self, inlined: str) -> Iterator[str]:
        """Yield the scripts other than Python's that the command runs or names."""
        assert self._snapshot is not None
        for name in self._snapshot.checksums_of(script_names(self._launch, self._run_dir.name)):
            if name == inlined or name.endswith(_SHELL_SUFFIXES) or not Path(name).suffix:
                with suppress(OSError):
                    content = (
                        self._store.copy_of(self._snapshot, name) or self._snapshot.directory / name
                    ).read_bytes()
                    yield "" if b"\0" in content else content.decode(errors="replace")

    def _has_checkpoint(self) -> bool:
        """Return whether the script has something to resume from, as far as its folder shows."""
        if read_status(self._run_dir).get("saves_itself") or any((self._run_dir / CHECKPOINTS_DIR).glob("*")):
            return True
        return any(file.suffix in _WEIGHTS_SUFFIXES for file in self._run_dir.rglob("*"))

    def _inline_shell_script(self) -> tuple[str, list[str]] | None:
        """If the command is a shell script, return its name, and words that run its submitted text.

        That is needed even if it has not changed yet, because a shell reads its script as it goes.
        """
        snapshot, words, script = self._snapshot, self._launch.words, find_script(self._launch.words)
        if snapshot is None or script.endswith(".py"):
            return None
        root = snapshot.directory
        behind = snapshot.names.get(script, ())
        name = next((file for file in behind if canonical_path(root / file) == canonical_path(root / script)), "")
        copy = self._store.copy_of(snapshot, name)
        if copy is None:
            return None
        text, position = copy.read_bytes(), words.index(script)
        shell = words[:position]
        if not shell and text.startswith(b"#!"):
            shell = shlex.split(text[2:].partition(b"\n")[0].decode(errors="replace"))
        if shell[-1:] in (["--"], ["-"]):  # they would end the options before -c
            shell.pop()
        if not any(Path(word).name in _POSIX_SHELLS for word in shell):
            return None
        # A script that starts itself again is then read from the disk, like one that it calls.
        self._journal.add("copy" if _STARTS_ITSELF.search(_BASH_SOURCE.sub(rb"\g<1>0", text)) else "inline", file=name)
        if _BASH_SOURCE.search(text):  # after -c, only $0 has the script's path, by which it may find its folder
            mode, copy = copy.stat().st_mode, self._run_dir.absolute() / SHELL_SCRIPT_LOG
            with open_atomically(copy, durable=False, mode=mode & 0o444) as stream:  # a private file stays private
                stream.write(_BASH_SOURCE.sub(rb"\g<1>0", text))
        # The text itself is no argument, because `ps` would show its passwords, and `pkill -f` would match it.
        return name, [*shell, "-c", f'eval "$(cat {shlex.quote(str(copy))} || echo exit 127)"', *words[position:]]
