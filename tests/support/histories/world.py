"""A user's project on the simulated cluster: its commands, and the rules that must hold at every moment."""

import contextlib
import io
import os
import sys
import traceback
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from structlearn.hpc.run_folder import read_status
from structlearn.jobs.cli import main
from structlearn.jobs.sweep.state.attempts import needs_manual_retry, read_attempts
from structlearn.jobs.sweep.state.provenance import collect_provenance
from tests.support.histories.cluster import Cluster, as_process
from tests.support.histories.courses import find_earning, is_wanted_trial
from tests.support.histories.seams import Clock
from tests.support.histories.study import FILE, FOLDER, SCRIPT, StudyFile, script_text
from tests.support.histories.training import read_setting

_MAX_STEPS = 2000
LOCK_TOKENS = "*.owner"
"""The folders in which the owners of locks rename a file every few real seconds."""


@dataclass
class Project:
    """A folder with a script, a sweep file and its runs, and what has happened there.

    Attributes:
        path: the folder.
        files: all sweep files that were submitted; the last is the present one.
        files_in_force: the last one that was submitted whole, and those after it.
        partial_files: those that were submitted with `--only`.
        version: the version of the script.
        versions: for each setting, the versions of the script with which it has ever ended.
        results: the id and the setting of each run that has ended, with its version of the script and last epoch.
        cancelled: the ids of the runs that the user has cancelled one by one, and not submitted again.
        ever_cancelled: the settings of all runs that the user has cancelled one by one.
        purged: the settings of the runs whose records were deleted.
    """

    path: Path
    files: list[StudyFile] = field(default_factory=list)
    files_in_force: list[StudyFile] = field(default_factory=list)
    partial_files: set = field(default_factory=set)
    version: int = 1
    versions: dict = field(default_factory=dict)
    results: list = field(default_factory=list)
    cancelled: set = field(default_factory=set)
    ever_cancelled: set = field(default_factory=set)
    purged: set = field(default_factory=set)

    @property
    def file(self):
        return self.files[-1]

    @property
    def folder(self):
        return self.path / FOLDER

    @property
    def has_had_twins(self):
        """Whether two variants of a file had one method. Then a setting may train once for each."""
        return any(len({variant.method for variant in file.variants}) < len(file.variants) for file in self.files)


class World:
    """The cluster, the project in which the user works, and the originals of which that is a copy.

    Attributes:
        faults: the kind and the description of each broken rule.
        transcript: the events, the commands and all output.
        unread: the output of the last `submit` and of the last other command, which may have advice.
    """

    def __init__(self, root):
        self.root, self.faults, self.transcript, self.unread = root, [], [], {}
        self.cluster = Cluster(self.transcript.append, self.fail)
        self.clock = Clock(self.cluster)
        self.project, self.originals = None, []

    def fail(self, kind, description, error=None):
        if error:
            description += "\n" + "".join(traceback.format_exception(error))
        self.faults.append((kind, description))
        self.transcript.append(f"FAULT: {kind}: {description}")

    def begin_project(self, name, file, version=1):
        self.project = Project(self.root / name, version=version)
        self.project.path.mkdir()
        self.submit(file)

    def command(self, *words):
        """Run `structlearn` in the project; return its exit code and its output."""
        self.transcript.append(f"$ structlearn {' '.join(words)}")
        output, code = io.StringIO(), 0
        environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
            "HOME": str(self.root),
            "STRUCTLEARN_SITE": "",
            "COLUMNS": "200",
        }
        collect_provenance.cache_clear()
        with self._guarding_originals(), as_process(self.project.path, environment, output):
            self.clock.in_command = True
            try:
                with mock.patch.object(sys, "argv", ["structlearn", *words]):
                    main()
            except SystemExit as ending:
                code = ending.code or 0
            except Exception as error:  # noqa: BLE001 - it is reported
                self.fail("crash of a command", words[0], error)
                code = 1
            self.clock.in_command = False
        if "--json" not in words:
            self.transcript.extend(f"  {line.rstrip()}" for line in output.getvalue().splitlines())
            self.unread["submit" if words[0] == "submit" else "other"] = output.getvalue()
        if code:
            self.transcript.append(f"  (exit code {code})")
        self.cluster.end_cancelled_jobs()
        return code, output.getvalue()

    @contextlib.contextmanager
    def _guarding_originals(self):
        before, lines = self._list_original_files(), len(self.transcript)
        yield
        have_jobs_written = any(line.startswith("    [") for line in self.transcript[lines:])
        if not have_jobs_written and (changed := before ^ self._list_original_files()):
            self.fail("copy touches the original", f"a command has changed {min(changed)[0]}")

    def _list_original_files(self):
        files = (file for project in self.originals for file in project.path.rglob("*") if file.is_file())
        return {(file, file.stat().st_mtime_ns) for file in files if not file.parent.match(LOCK_TOKENS)}

    def submit(self, file, *flags):
        """Write the file and the script, and submit them."""
        project = self.project
        if not project.files or file != project.file:
            self.transcript.extend(f"  | {line}" for line in file.text().splitlines())
        (project.path / FILE).write_text(file.text())
        (project.path / SCRIPT).write_text(script_text(project.version))
        if not file.is_valid:
            self._expect_refusal(flags)
            return
        plain = self._queued_plain_runs(file) if project.files and "--outdated" not in flags else set()
        project.files.append(file)
        if "--only" in flags:
            project.partial_files.add(file)
            project.files_in_force.append(file)
        else:
            project.files_in_force = [file]
        # A failed trial that was given up waits for `retry --failed`, also after a submission.
        if "--only" not in flags:
            project.cancelled = {run for run in project.cancelled if read_status(project.folder / run).get("exit_code")}
        code, output = self.command("submit", FILE, "--cluster", "slurm", *flags)
        if code and "SubmitJobLimit" not in output:
            self.fail("refused submission", output)
        for run_dir in sorted(plain - self._queued_runs()) if plain else ():
            self.fail("plain run loses its job", f"{run_dir.name}, {read_setting(run_dir)}")

    def _expect_refusal(self, flags):
        """Submit an invalid file, and then undo the edit."""
        queued, unread = self._queued_runs(), dict(self.unread)
        code, output = self.command("submit", FILE, "--cluster", "slurm", *flags)
        if code != 2 or self._queued_runs() != queued:
            self.fail("invalid file has an effect", output)
        (self.project.path / FILE).write_text(self.project.file.text())
        self.unread = unread

    def _queued_runs(self):
        """Return the folders of the project's unfinished runs that a job in the queue was submitted with."""
        calls = [job.load() for job in self.cluster.jobs.values() if job.directory == self.project.path]
        run_dirs = {run_dir for call in calls if call for run_dir in call.run_dirs if run_dir.is_dir()}
        unfinished = {run_dir for run_dir in run_dirs if read_status(run_dir).get("state") != "done"}
        return {run_dir for run_dir in unfinished if not needs_manual_retry(read_attempts(run_dir))}

    def _queued_plain_runs(self, new_file):
        """Return the queued runs of untuned variants. Those of a method that is or was tuned may be replaced."""
        files = [*self.project.files, new_file]
        tuned = {variant.method for file in files for variant in file.variants if not file.is_plain(variant)}
        plain = {variant.method for file in files for variant in file.variants} - tuned
        runs = self._queued_runs() if plain else ()
        return {run_dir for run_dir in runs if read_setting(run_dir).method in plain}

    def advance(self, draw):
        """Start a job, or end the run of one; return whether there was any."""
        jobs = [*self.cluster.running(), *self.cluster.startable()]
        if jobs:
            self.step(draw.choice(jobs))
        return bool(jobs)

    def step(self, job):
        self.clock.skipped_s += 1
        collect_provenance.cache_clear()
        self.cluster.step(job)
        self.cluster.end_cancelled_jobs()

    def drain(self, draw):
        for _ in range(_MAX_STEPS):
            if not self.advance(draw):
                return
        self.fail("dead end", "the jobs never end")

    def _project_of(self, path):
        return next(each for each in (self.project, *self.originals) if path.is_relative_to(each.path))

    def note_use(self, job, path):
        if not path.is_relative_to(job.directory):
            self.fail("copy touches the original", f"job {job.name} of {job.directory.name} uses {path}")

    def note_start(self, job, run_dir, setting):
        self.note_use(job, run_dir)
        for other in self.cluster.running():
            if other.run_dir == run_dir:
                self.fail("two jobs train one run", f"{job.name} and {other.name} train {run_dir.name}")
        project = self._project_of(run_dir)
        if setting.is_trial and not is_wanted_trial(project, setting):
            self.fail("obsolete trial starts", f"{run_dir.name}, {setting}")
        if project.file.search == "tune" and not setting.is_trial and not any(find_earning(project, setting)):
            self.fail("winner from part of the trials", f"{run_dir.name} starts, with {setting}")

    def note_result(self, run_dir, setting, version, epoch):
        project = self._project_of(run_dir)
        for earlier_id, earlier_setting, *rest in project.results:
            is_same = earlier_id == run_dir.name or (earlier_setting == setting and not project.has_had_twins)
            if is_same and rest == [version, epoch]:
                self.fail("run trains twice", f"{run_dir.name}, {setting}")
        project.versions.setdefault(setting, set()).add(version)
        project.results.append((run_dir.name, setting, version, epoch))
