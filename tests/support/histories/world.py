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
from tests.support.histories.cluster import Cluster, as_process
from tests.support.histories.courses import find_earning, is_wanted_trial
from tests.support.histories.product import needs_manual_retry, read_order, read_setting
from tests.support.histories.repeats import REPEAT, find_repeated
from tests.support.histories.seams import Clock, begin_process
from tests.support.histories.study import FILE, FOLDER, SCRIPT, StudyFile, script_text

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
        results: the `Training` of each run that has ended, unless it was purged.
        cancelled: the ids of the runs that the user has cancelled one by one, and not submitted again.
        ever_cancelled: the settings of all runs that the user has cancelled one by one.
        purged: the settings of the runs whose records were deleted.
        awaiting_repeat: the ids of those that have not trained again since.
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
    awaiting_repeat: set = field(default_factory=set)

    @property
    def file(self):
        return self.files[-1]

    @property
    def folder(self):
        return self.path / FOLDER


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
        begin_process()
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
        project, text = self.project, file.text()
        if not project.files or file != project.file:
            self.transcript.extend(f"  | {line}" for line in text.splitlines())
        (project.path / FILE).write_text(text)
        if not file.is_configured:
            (project.path / SCRIPT).write_text(script_text(project.version))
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
        if plain:
            for setting in sorted(plain - set(map(read_setting, self._queued_runs()))):
                self.fail("plain run loses its job", str(setting))

    def purge(self, training):
        """Delete the HDF5 files of a finished run."""
        project = self.project
        self.transcript.append(f"    {training.run} loses its record")
        for file in (project.folder / training.run).rglob("*.h5"):
            file.unlink()
        project.purged.add(training.setting)
        project.awaiting_repeat.add(training.run)
        project.results = [result for result in project.results if result.run != training.run]

    def _queued_runs(self):
        """Return the folders of the project's unfinished runs that a job in the queue was submitted with."""
        calls = [job.load() for job in self.cluster.jobs.values() if job.directory == self.project.path]
        run_dirs = {run_dir for call in calls if call for run_dir in call.run_dirs if run_dir.is_dir()}
        unfinished = {run_dir for run_dir in run_dirs if read_status(run_dir).get("state") != "done"}
        return {run_dir for run_dir in unfinished if not needs_manual_retry(run_dir)}

    def _queued_plain_runs(self, new_file):
        """Return the settings of the queued runs of untuned variants that must keep their jobs.

        A run may be replaced if its method is or was tuned, if it cannot follow the monitor, or if its setting is done.
        """
        files = [*self.project.files, new_file]
        tuned = {variant.method for file in files for variant in file.variants if not file.is_plain(variant)}
        plain = {variant.method for file in files for variant in file.variants} - tuned
        ended, rule, settings = {result.setting for result in self.project.results}, new_file.rule, set()
        for order in map(read_order, self._queued_runs() if plain else ()):
            if order.rule and (order.lacks(rule.monitor) or order.rule.steered_by != rule.steered_by):
                continue
            if order.setting.method in plain and order.setting not in ended:
                settings.add(order.setting)
        return settings

    def advance(self, draw):
        """Start a job, or end the run of one; return whether there was any."""
        jobs = [*self.cluster.running(), *self.cluster.startable()]
        if jobs:
            self.step(draw.choice(jobs))
        return bool(jobs)

    def step(self, job):
        self.clock.skipped_s += 1
        begin_process()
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

    def check_repeat(self, run_dir, training):
        """Check a training that begins or ends, so that a repeat is a fault in the very event in which it happens."""
        if earlier := find_repeated(self._project_of(run_dir), training):
            self.fail(REPEAT, f"{training.run} repeats {earlier.run}, {training.setting}")

    def note_result(self, run_dir, training):
        self.check_repeat(run_dir, training)
        project = self._project_of(run_dir)
        project.awaiting_repeat.discard(training.run)
        project.versions.setdefault(training.setting, set()).add(training.version)
        project.results.append(training)
