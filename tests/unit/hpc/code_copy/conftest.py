"""A project whose command is run as a job's guard runs it, but without the processes around it."""

import json
import os
import shlex
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from structlearn.hpc.code_copy.current_code import CurrentCode
from structlearn.hpc.code_copy.run_code import prepare_attempt, update_run_code
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.run_warnings import read_warnings_and_notes
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.scripts.script_code import ScriptCode, script_names

TICK_S = 0.02
"""Longer than a step of the file system's clock, which orders edits and programs."""


class Project:
    def __init__(self, monkeypatch):
        self._monkeypatch, self._count = monkeypatch, 0
        self.store = CodeStore(Path("runs"))
        # Its `python` has no structlearn, like that of a script's own environment.
        Path("../bin").mkdir()
        Path("../bin/python").symlink_to(os.environ.get("OLD_PYTHON") or os.path.realpath(sys.executable))
        self.env = {"PATH": f"{Path('../bin').resolve()}{os.pathsep}{os.defpath}"}

    def write(self, files):
        """Write files, or remove those whose text is None."""
        time.sleep(TICK_S)
        for name, text in files.items():
            if text is None:
                Path(name).unlink()
            else:
                Path(name).parent.mkdir(parents=True, exist_ok=True)
                Path(name).write_text(text)
        time.sleep(TICK_S)

    def git(self, *words):
        line = ["git", "-c", "user.name=A", "-c", "user.email=a@example.org", *words]
        return subprocess.check_output(line, text=True, timeout=60).strip()

    def commit(self):
        self.git("init", "-q")
        self.git("add", ".")
        self.git("commit", "-qm", "first")

    def submit(self, command, *, copy=True, **rules):
        self.launch = ScriptLaunch(shlex.split(command), str(Path.cwd()))
        code = CurrentCode(script_names(self.launch, "0123456789ab"), Path.cwd(), copy=copy, **rules)
        self.identifier = self.store.save(code.snapshot, code.contents)
        return self.store.load(self.identifier)

    @contextmanager
    def start(self):
        """Start the command, and give it lines of input after the block. Then the process has `printed`."""
        self._count += 1
        run_dir = self.store.path.parents[1] / f"{self._count:012x}"
        (run_dir / "logs").mkdir(parents=True)
        self.store.assign(self.identifier, [run_dir.name])
        for name, value in prepare_attempt(run_dir).items():
            self._monkeypatch.setenv(name, value)
        code = ScriptCode(run_dir, self.launch)
        code.begin()
        launch, env = code.apply(self.env)
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        with subprocess.Popen(launch.words, env=env, text=True, **pipes) as process:
            process.code, process.run_dir = code, run_dir
            yield process
            process.printed, errors = process.communicate("\n" * 9, timeout=600)
        assert (process.returncode, errors) == (0, ""), errors

    def run(self, meanwhile=None):
        """Run the command. The edits `meanwhile` are made once it has printed a line, and then it gets one."""
        with self.start() as process:
            if meanwhile is not None:
                process.stdout.readline()
                process.code.note_pythons(process.pid)
                self.write(meanwhile)
        run_dir, printed = process.run_dir, process.printed
        record = update_run_code(run_dir, has_ended=True)
        warnings, notes = map(" ".join, read_warnings_and_notes(run_dir))
        return SimpleNamespace(
            printed=" ".join(printed.split()), files=record.files, dirty=record.dirty, warnings=warnings, notes=notes
        )

    def forget_stamps(self):
        """Leave only what version 0.3 has stored in the snapshot."""
        file = self.store.snapshot_file(self.identifier)
        kept = ("root", "names", "checksums", "commit", "dirty", "is_copied", "copies")
        file.write_text(json.dumps({key: json.loads(file.read_text())[key] for key in kept}))


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    return Project(monkeypatch)
