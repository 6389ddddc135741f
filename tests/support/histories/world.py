"""A user's project on the simulated cluster: its commands, and the rules that must hold at every moment."""

import contextlib
import io
import itertools
import os
import shutil
import sys
import traceback
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

from structlearn.hpc.run_folder import RECORD_FILE, SWEEP_DIR, read_status
from structlearn.jobs.cli import main
from tests.support.histories.checkpoints import checkpoint_path, is_whole
from tests.support.histories.cluster import Cluster, as_process
from tests.support.histories.courses import find_earning, is_wanted_trial
from tests.support.histories.disk import NO_SPACE, Disk, date_files
from tests.support.histories.product import needs_manual_retry, read_order
from tests.support.histories.repeats import REPEAT, find_repeated, note_excuses
from tests.support.histories.seams import Clock, begin_process
from tests.support.histories.study import FILE, FOLDER, SCRIPT, Setting, StudyFile, script_text

_MAX_STEPS = 1000
_PLAN_FILES = {"runs.json", "tuning.json", "halving.json", "search.json"}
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
        versions: for each setting, the editions with which it has ever ended.
        results: the `Training` of each run that has ended, unless it was purged.
        cancelled: the ids of the runs that the user has cancelled one by one, and not submitted again.
        ever_cancelled: the settings of all runs that the user has cancelled one by one.
        purged: the settings of the runs whose records were deleted.
        is_repeatable: whether a run that trains again gives the same scores and weights.
        first_takes: in a fresh folder, the take that each setting and start has in the folder that it is compared with.
        endings: how often each run has ended or restored its record, by id, version and epoch.
        begun: the ids of the scripts that have logged their first epoch.
        last: by id, the last training that has ended, even if its files are gone.
        ended_under: by id, the position of the first file that was in force then.
        orders: by id, what the run's folder has last asked for.
        saved: by id, the training in the newest checkpoint, until that is gone.
        recorded: the ids of the ended runs that have their records.
        without_record: the ids of those whose records were purged.
        without_model: the ids of those whose last checkpoints were purged or cleaned.
        unreported: the ids of those whose jobs could not tell the plan that they had ended.
        forgotten: the ids of those that had ended when a file of the plan was purged.
        awaiting_repeat: the ids of those that may train again because of a lost file.
        has_lost_plan: whether a file of the plan was purged since the last whole submission.
        sure_finals: the final runs that must stay, as of the last review.
        reviewed_file: the file as of that review.
        dates: the age of each file.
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
    is_repeatable: bool = True
    first_takes: dict = field(default_factory=dict)
    endings: Counter = field(default_factory=Counter)
    begun: set = field(default_factory=set)
    last: dict = field(default_factory=dict)
    ended_under: dict = field(default_factory=dict)
    orders: dict = field(default_factory=dict)
    saved: dict = field(default_factory=dict)
    recorded: set = field(default_factory=set)
    without_record: set = field(default_factory=set)
    without_model: set = field(default_factory=set)
    unreported: set = field(default_factory=set)
    forgotten: set = field(default_factory=set)
    awaiting_repeat: set = field(default_factory=set)
    has_lost_plan: bool = False
    sure_finals: dict = field(default_factory=dict)
    reviewed_file: StudyFile | None = None
    dates: dict = field(default_factory=dict)

    @property
    def file(self):
        return self.files[-1]

    @property
    def folder(self):
        return self.path / FOLDER

    def read_order(self, run):
        """Return what a run's folder asks for, or has asked for before a purge; None if it never had the file."""
        if order := read_order(self.folder / run):
            self.orders[run] = order
        return self.orders.get(run)

    def choose_take(self, training):
        """Return a training that begins with the take that it gets."""
        repeats = 0 if self.is_repeatable else self.endings[training.run, training.version, training.epoch]
        return training._replace(take=self.first_takes.get((training.setting, training.start), repeats))


class World:
    """The cluster, the project in which the user works, and the originals of which that is a copy.

    Attributes:
        faults: the kind and the description of each broken rule.
        transcript: the events, the commands and all output.
        unread: the output of the last `submit` and of the last other command, which may have advice.
        happened: the kinds of losses that have found something to act on, and what they have caused.
        hit_by_full_disk: the ids of the runs that the last full disk has ended.
        keeps_dates: whether the files' ages are noted after each step, which takes time.
        runs_paper: whether the tables are read through `collect` and `paper`, which takes time too.
    """

    def __init__(self, root):
        self.root, self.faults, self.transcript, self.unread = root, [], [], {}
        self.cluster = Cluster(self.transcript.append, self.fail)
        self.clock = Clock(self.cluster)
        self.project, self.originals, self._steps = None, [], 0
        self.disk, self.happened, self.hit_by_full_disk, self.keeps_dates = Disk(), set(), set(), False
        self.runs_paper = True

    def fail(self, kind, description, error=None):
        if error:
            description += "\n" + "".join(traceback.format_exception(error))
        self.faults.append((kind, description))
        self.transcript.append(f"FAULT: {kind}: {description}")

    def begin_project(self, name, file, **facts):
        self.project = Project(self.root / name, **facts)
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
        if self.keeps_dates:
            self.date_files()
        return code, output.getvalue()

    def date_files(self):
        self.project.dates = date_files(self.project.folder, self.project.dates, len(self.transcript))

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
        in_force = project.files_in_force
        if "--only" in flags:
            project.partial_files.add(file)
            project.files_in_force.append(file)
        else:
            project.files_in_force = [file]
        # A failed trial that was given up waits for `retry --failed`, also after a submission.
        failed = {run for run in project.cancelled if read_status(project.folder / run).get("exit_code")}
        note_excuses(project)
        code, output = self.command("submit", FILE, "--cluster", "slurm", *flags)
        if code and "--harmless" in output:  # each edit of the script changes its results
            code, output = self.command("submit", FILE, "--cluster", "slurm", *flags, "--outdated")
            plain = set()
        lacks_room = self.disk.is_full_at(project.folder) and NO_SPACE in output
        if code and "SubmitJobLimit" not in output and not lacks_room:
            self.fail("refused submission", output)
        if code and lacks_room:  # the user repeats it at the end, as after `--only`
            project.files_in_force = [*in_force, file]
        elif "--only" not in flags:
            project.cancelled, project.has_lost_plan = failed, False
        if plain:
            for setting in sorted(plain - {order.setting for order in self._queued_orders()}):
                self.fail("plain run loses its job", str(setting))

    def purge(self, training):
        """Delete the HDF5 files of a finished run."""
        self.delete(sorted((self.project.folder / training.run).rglob("*.h5")), "purge: all HDF5 files")

    def delete(self, paths, kind):
        """Delete files and folders as a scratch disk does, and note what the runs have lost."""
        project = self.project
        for path in paths:
            self.transcript.append(f"    {path.relative_to(project.folder)} is purged")
            self.happened.add(kind)
            shutil.rmtree(path) if path.is_dir() else path.unlink()
            if path.parent.name == SWEEP_DIR and path.name in _PLAN_FILES:
                project.forgotten.update(project.last)
                project.has_lost_plan = True
        for run in [run for run in project.recorded if not (project.folder / run / RECORD_FILE).exists()]:
            project.recorded.remove(run)
            project.without_record.add(run)
            project.purged.add(project.last[run].setting)
            project.results = [result for result in project.results if result.run != run]
        for run, training in list(project.saved.items()):
            if not is_whole(checkpoint_path(project.folder / run, training.epoch)):
                del project.saved[run]
                if training == project.last.get(run):
                    project.without_model.add(run)
        note_excuses(project)

    def _queued_orders(self):
        """Return the orders of the project's unfinished runs that a job in the queue was submitted with."""
        calls = [job.load() for job in self.cluster.jobs.values() if job.directory == self.project.path]
        run_dirs = {run_dir for call in calls if call for run_dir in call.run_dirs if run_dir.is_dir()}
        unfinished = {run_dir for run_dir in run_dirs if read_status(run_dir).get("state") != "done"}
        orders = {self.project.read_order(run_dir.name) for run_dir in unfinished if not needs_manual_retry(run_dir)}
        return orders - {None}

    def _queued_plain_runs(self, new_file):
        """Return the settings of the queued runs of untuned variants that a file lists, which must keep their jobs.

        A run may be replaced if its method is or was tuned, if it cannot follow the monitor, or if its setting is done.
        """
        files = [*self.project.files, new_file]
        tuned = {variant.method for file in files for variant in file.variants if not file.is_plain(variant)}
        plain = {variant.method for file in files for variant in file.variants} - tuned
        ended = {result.setting for result in self.project.results}
        settings = {order.setting for order in (self._queued_orders() if plain else ()) if order.fits(new_file.rule)}
        listed = {
            Setting(variant.method, x, new_file.fixed, point, seed)
            for variant in new_file.variants
            if variant.method in plain
            for x, point, seed in itertools.product(
                new_file.lineage(variant.name)[-1].untuned_values, new_file.points, range(new_file.seeds)
            )
        }
        return (settings - ended) & listed

    def advance(self, draw):
        """Start a job, or end the run of one; return whether there was any."""
        jobs = [*self.cluster.running(), *self.cluster.startable()]
        if jobs:
            self.step(draw.choice(jobs))
        return bool(jobs)

    def step(self, job):
        self._steps += 1
        if self._steps > _MAX_STEPS:
            raise RuntimeError("the jobs never end")
        self.clock.skipped_s += 1
        begin_process()
        self.cluster.step(job)
        self.cluster.end_cancelled_jobs()
        if self.keeps_dates:
            self.date_files()

    def drain(self, draw):
        while self.advance(draw):
            pass

    def project_of(self, path):
        return next(each for each in (self.project, *self.originals) if path.is_relative_to(each.path))

    def note_use(self, job, path):
        if not path.is_relative_to(job.directory):
            self.fail("copy touches the original", f"job {job.name} of {job.directory.name} uses {path}")

    def note_start(self, job, run_dir, setting):
        self.note_use(job, run_dir)
        for other in self.cluster.running():
            if other.run_dir == run_dir:
                self.fail("two jobs train one run", f"{job.name} and {other.name} train {run_dir.name}")
        project = self.project_of(run_dir)
        if setting.is_trial and not is_wanted_trial(project, setting):
            self.fail("obsolete trial starts", f"{run_dir.name}, {setting}")
        if project.file.search == "tune" and not setting.is_trial and not any(find_earning(project, setting)):
            self.fail("winner from part of the trials", f"{run_dir.name} starts, with {setting}")

    def check_repeat(self, run_dir, training):
        """Check a training that begins or ends, so that a repeat is a fault in the very event in which it happens."""
        project = self.project_of(run_dir)
        note_excuses(project)
        if earlier := find_repeated(project, training):
            self.fail(REPEAT, f"{training.run} repeats {earlier.run}, {training.setting}")

    def note_result(self, run_dir, training, *, is_reported):
        """Note a training that has ended, or has restored its record."""
        project, run = self.project_of(run_dir), training.run
        earlier = project.last.get(run)
        if earlier and (earlier.version, earlier.epoch) == (training.version, training.epoch):
            self.happened.add("a run ends again" if earlier.weights == training.weights else "a run ends differently")
            if earlier.start != training.start:
                self.happened.add("a run follows a new model")
            project.results = [result for result in project.results if result != earlier]
        for runs in (project.without_record, project.without_model, project.awaiting_repeat, project.forgotten):
            runs.discard(run)
        project.unreported = project.unreported - {run} if is_reported else project.unreported | {run}
        project.endings[run, training.version, training.epoch] += 1
        project.last[run], project.ended_under[run] = training, len(project.files) - len(project.files_in_force)
        project.recorded.add(run)
        project.versions.setdefault(training.setting, set()).add(training.edition)
        project.results.append(training)
