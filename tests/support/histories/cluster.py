"""A SLURM in this process. Each job is the product's pickled call, in a thread that moves only when it is told to.

Only one thread runs at a time, with the directory, the environment and the output of its own process. A job waits
where a real one would: while its script trains, and while it sleeps beside a command.
"""

import contextlib
import io
import os
import pickle
import re
import signal
import threading
from dataclasses import dataclass, field
from pathlib import Path

_STEP_TIMEOUT_S = 120


class KilledError(BaseException):
    """Ends the thread of a job whose processes are killed."""


@contextlib.contextmanager
def as_process(directory, environment, output):
    """Give the code within its own directory, variables and output."""
    before = dict(os.environ)
    set_environment(environment)
    try:
        with contextlib.chdir(directory), contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            yield
    finally:
        set_environment(before)


def set_environment(environment):
    for key in os.environ.keys() - environment.keys():
        del os.environ[key]
    os.environ.update({key: value for key, value in environment.items() if os.environ.get(key) != value})


@dataclass(eq=False)
class Job:
    """A job in the queue.

    Attributes:
        name: such as 101 or 101_2.
        directory: where sbatch was called, which is the project that the job belongs to.
        logs: the folder with its pickle.
        environment: its variables.
        throttle: how many jobs of its array may run at once.
        fate: what happens to it next, such as "lost after its run".
        run_dir: the folder of the run that it is training.
        helpers: the calls of the subprocesses that it has started, and that have not run yet.
    """

    name: str
    directory: Path
    logs: Path
    environment: dict
    throttle: int
    state: str = "PENDING"
    restarts: int = 0
    fate: str = ""
    is_preempted: bool = False
    is_killed: bool = False
    run_dir: Path | None = None
    helpers: list = field(default_factory=list)
    handlers: dict = field(default_factory=dict)
    thread: threading.Thread | None = None
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))

    @property
    def array(self):
        return self.name.partition("_")[0]

    def load(self):
        """Return the job's call; None if its file was never written, or has been moved."""
        file = self.logs / f"{self.name}_submitted.pkl"
        return pickle.loads(file.read_bytes()).function if file.exists() else None

    def send(self, number):
        if callable(handler := self.handlers.get(number)):
            handler(number, None)


class Cluster:
    """The queue, and SLURM's commands. `log` gets the output of jobs, and `fail` the faults that are seen here."""

    def __init__(self, log, fail):
        self.jobs, self.limit, self.current = {}, None, None
        self._log, self._fail = log, fail
        self._last_id, self._back = 100, threading.Semaphore(0)

    def running(self):
        return [job for job in self.jobs.values() if job.thread]

    def startable(self):
        arrays = [job.array for job in self.running()]
        return [job for job in self.jobs.values() if not job.thread and arrays.count(job.array) < job.throttle]

    def step(self, job):
        """Start a job, or let it go on until it waits again."""
        if job.thread is None:
            job.state, job.is_killed, job.is_preempted = "RUNNING", False, False
            job.environment["SLURM_RESTART_COUNT"] = str(job.restarts)
            job.thread = threading.Thread(target=self._run, args=(job,), daemon=True)
            job.thread.start()
        output, self.current = io.StringIO(), job
        with as_process(job.directory if job.directory.exists() else "/", job.environment, output):
            job.turn.release()
            if not self._back.acquire(timeout=_STEP_TIMEOUT_S):
                raise TimeoutError(f"job {job.name} hangs")
            job.environment = dict(os.environ)
        self.current = None
        for line in output.getvalue().splitlines():
            self._log(f"    [{job.name}] {line}")

    def wait_for_turn(self):
        """In a job's thread, wait until its next step."""
        job = self.current
        self._back.release()
        job.turn.acquire()
        if job.is_killed:
            raise KilledError

    def _run(self, job):
        job.turn.acquire()
        try:
            if call := job.load():
                call()
        except KilledError, SystemExit:
            pass
        except Exception as error:  # noqa: BLE001 - it is reported
            self._fail("crash of a job", f"job {job.name}", error)
        finally:
            job.thread, job.run_dir, job.fate = None, None, ""
            job.helpers.clear()
            job.handlers.clear()
            if job.state == "PENDING" or (job.is_preempted and job.state == "RUNNING"):
                job.state, job.restarts = "PENDING", job.restarts + 1
            else:
                del self.jobs[job.name]
            self._back.release()

    def lose(self, job):
        """End a job without warning, as a node does that fails."""
        if job.thread:
            job.is_killed = True
            self.step(job)
        else:
            del self.jobs[job.name]

    def preempt(self, job):
        job.is_preempted = True
        job.send(signal.SIGTERM)
        self.step(job)

    def end_cancelled_jobs(self):
        """Give jobs after `scancel` one step to stop, and then kill them."""
        for job in self.running():
            if job.state == "COMPLETING":
                self.step(job)
                if job.thread:
                    self.lose(job)

    def sbatch(self, words, environment):
        script = Path(words[-1])
        text = " ".join(words) + script.read_text()
        array = re.search(r"--array=0-(\d+)(?:%(\d+))?", text)
        size = int(array[1]) + 1 if array else 1
        if self.limit is not None and len(self.jobs) + size > self.limit:
            return 1, "", "sbatch: error: AssocMaxSubmitJobLimit\nsbatch: error: Batch job submission failed\n"
        if "--test-only" in words:
            return 0, "", ""
        self._meet_fate("before sbatch")
        self._last_id += 1
        for index in range(size):
            variables = {"SLURM_JOB_ID": str(self._last_id)}
            name = str(self._last_id)
            if array:
                name = f"{self._last_id}_{index}"
                variables = {
                    "SLURM_JOB_ID": str(1000 * self._last_id + index),
                    "SLURM_ARRAY_JOB_ID": str(self._last_id),
                    "SLURM_ARRAY_TASK_ID": str(index),
                }
            throttle = int(array[2]) if array and array[2] else size
            self.jobs[name] = Job(name, Path.cwd(), script.absolute().parent, {**environment, **variables}, throttle)
        self._log(f"    sbatch: {self._last_id}, {size} job(s)")
        self._meet_fate("after sbatch")
        return 0, f"Submitted batch job {self._last_id}\n", ""

    def _meet_fate(self, moment):
        job = self.current
        if job and job.fate.endswith(moment):
            self._log(f"    job {job.name} is {job.fate}")
            job.is_preempted = job.fate.startswith("preempted")
            raise KilledError

    def squeue(self, words, _environment):
        options = dict(word.partition("=")[::2] for word in words)
        jobs = self._named(options["--jobs"].split(",")) if "--jobs" in options else self.jobs.values()
        lines = []
        for job in jobs:
            if options.get("--states", job.state).upper() == job.state:
                fields = {"%i": job.name, "%T": job.state, "%r": "Priority", "%S": "N/A", "%Z": str(job.directory)}
                line = options.get("--format", "%i")
                for code in re.findall(r"%\w", line):
                    line = line.replace(code, fields[code])
                lines.append(f"{line}\n")
        return 0, "".join(lines), ""

    def scancel(self, words, _environment):
        names = []
        for word in words:
            assert not word.startswith("-"), f"the simulated scancel has no option {word}"
            array, _, indices = word.partition("_")
            names += [f"{array}_{index}" for index in indices.strip("[]").split(",")] if indices else [array]
        self._log(f"    scancel: {' '.join(words)}")
        for job in self._named(names):
            if job.directory != Path.cwd() and job.directory.exists():
                self._fail("copy touches the original", f"{Path.cwd().name} cancels the job {job.name}")
            if job.thread:
                job.state = "COMPLETING"
                job.send(signal.SIGTERM)
            else:
                del self.jobs[job.name]
        return 0, "", ""

    def scontrol(self, words, _environment):
        match [word for word in words if not word.startswith("-")]:
            case ["show", "config"]:
                return 0, "ClusterName = simulated\nMaxArraySize = 1001\n", ""
            case ["show", "step", _]:
                return 0, "", ""
            case ["show", "job", number]:
                return 0, "".join(map(_describe_job, self._named([number]))), ""
            case ["requeue", name] if self.current and name == self.current.name:
                self.current.state = "PENDING"
                raise KilledError
        raise AssertionError(f"the simulated scontrol cannot do {words}")

    def _named(self, names):
        return [job for job in self.jobs.values() if {job.name, job.array, job.environment["SLURM_JOB_ID"]} & {*names}]


def _describe_job(job):
    preempted = "2026-01-01T00:00:00" if job.is_preempted else "None"
    return (
        f"JobId={job.environment['SLURM_JOB_ID']} UserId=user(1) JobState={job.state} Reason=None RunTime=00:01:00 "
        f"TimeLimit=6-22:40:00 PreemptTime={preempted} WorkDir={job.directory}\n"
    )
