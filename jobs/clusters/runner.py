"""The process that starts the jobs of one submission on this machine, and the process of each of its jobs.

python -m structlearn.jobs.clusters.runner queue ORDER DESCRIPTOR    starts the jobs as tokens allow
python -m structlearn.jobs.clusters.runner job ORDER N               makes the runs of job N

Jobs that run do not depend on the runner: if it is killed, they go on, and those that wait are left to
``structlearn retry``. The runner goes on when its caller has ended. If a job's process is killed, so are its ranks.

Jobs that wait have no processes of their own. For runs of one rank the runner loads torch, once, and jobs and runs are
its forks (``ranks/worker.py``); several ranks are started by mpiexec, and each loads it.
"""

import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections import deque
from dataclasses import asdict, dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final

from structlearn.hpc.config.folder import write_atomically
from structlearn.hpc.config.gpus import chooser
from structlearn.hpc.errors import RunError
from structlearn.hpc.output import say
from structlearn.hpc.signals import StopRequest
from structlearn.jobs.clusters.queues import Queue, earlier
from structlearn.jobs.clusters.tokens import Held, Need, Tokens, machine
from structlearn.jobs.ranks import worker
from structlearn.jobs.ranks.controller import Controller
from structlearn.jobs.ranks.launch import outside
from structlearn.jobs.sweep.folder import SweepFolder
from structlearn.jobs.sweep.resources import Resources
from structlearn.jobs.sweep.turns import Turns

POLL_S: Final = 0.5
"""Seconds between two looks at the tokens."""
BEAT_S: Final = 30.0
"""Seconds between two heartbeats for other machines that see the sweep's folder."""
_OUTER: Final = "STRUCTLEARN_RUNNER_ENV"
"""The variable that tells a job the runner's values of the variables that it has its own of, as JSON."""


@dataclass(frozen=True)
class Order:
    """A submission, as its file in the sweep's logs describes it.

    Attributes:
        name: the submission's name; its jobs are NAME_0, NAME_1, ...
        time: seconds since 1970.
        jobs: the folders of each job's runs.
        resources: the resources of each run.
    """

    name: str
    time: float
    jobs: list[list[str]]
    resources: Resources

    def write(self, path: Path) -> None:
        """Write the order to a file."""
        write_atomically(path, json.dumps(asdict(self)) + "\n")

    @classmethod
    def read(cls, path: Path) -> "Order":
        """Read an order from its file."""
        values = json.loads(path.read_text(encoding="utf-8"))
        return cls(values["name"], values["time"], values["jobs"], Resources(**values["resources"]))

    @property
    def need(self) -> Need:
        """Tokens of a job. One with more ranks than this machine has cores takes all cores, and so runs alone."""
        needs, most = self.resources, machine()
        return Need(min(needs.ranks * needs.cpus_per_rank, most.cpus), needs.ranks * needs.gpus_per_rank)

    def job(self, index: int) -> str:
        """Return the name of a job."""
        return f"{self.name}_{index}"

    def owns(self, index: int, run_dir: Path) -> bool:
        """Return whether a run still belongs to a job, and not to a later submission.

        Submissions are compared by their times: that of this order may not have been noted yet.
        """
        noted = [
            each for each in SweepFolder(run_dir.parent).submissions() if run_dir.name in chain(*each.jobs.values())
        ]
        return not noted or noted[-1].time < self.time or run_dir.name in noted[-1].jobs.get(self.job(index), [])


class Runner:
    """Starts the jobs of a submission, in their order, and waits for them.

    If it is told to stop, it tells its jobs to stop, and leaves those that wait to ``structlearn retry``.

    Args:
        path: the file of the order; the output of the runner and of its jobs goes beside it.
        tokens: the tokens of this machine.
        queue: the jobs that wait.
    """

    def __init__(self, path: Path, tokens: Tokens, queue: Queue) -> None:
        self._path, self._tokens, self._queue = path, tokens, queue
        self._order = Order.read(path)
        self._waiting = deque(range(len(self._order.jobs)))
        self._running: dict[int, worker.Child] = {}
        self._said: tuple[float, object] = (0.0, None)

    def __call__(self) -> None:
        """Start the jobs, and return when all have ended."""
        told = False
        with StopRequest() as stop:
            if self._order.resources.ranks == 1 and sum(map(len, self._order.jobs)) > 1:
                self._give_sign_of_life()
                worker.load(self._order.resources.cpus_per_rank)
            while self._waiting or self._running:
                self._see_who_has_ended()
                if stop.requested and not told:
                    say(f"told to stop ({stop.name}): so are {len(self._running)} job(s)", sys.stdout)
                    for child in self._running.values():
                        child.send_signal(signal.SIGTERM)
                    told = True
                try:
                    with self._tokens.locked():
                        self._go_on(start=not told)
                except RunError as error:  # another process hangs: it may end
                    say(str(error), sys.stdout)
                self._give_sign_of_life()
                self._rest()
        with contextlib.suppress(RunError), self._tokens.locked():
            shutil.rmtree(self._queue.path, ignore_errors=True)
        say("all jobs have ended", sys.stdout)

    def _rest(self) -> None:
        """Sleep until a job ends, or it is time to look at the tokens."""
        until = time.monotonic() + POLL_S
        while time.monotonic() < until and all(child.poll() is None for child in self._running.values()):
            time.sleep(worker.LOOK_S if self._running else POLL_S)

    def _see_who_has_ended(self) -> None:
        for index, child in list(self._running.items()):
            if child.poll() is not None:
                say(f"{self._order.job(index)}: ended with {child.returncode}", sys.stdout)
                del self._running[index]

    def _go_on(self, *, start: bool) -> None:
        """Start the jobs for which there are tokens. The caller has the lock of the tokens."""
        while self._waiting:
            index = self._waiting[0]
            if not start:
                self._queue.leave(index)
            if not self._queue.waits(index):  # cancelled
                self._waiting.popleft()
                continue
            if len(self._running) >= self._order.resources.parallel:
                break
            since = self._queue.wait_for(self._order.need)
            taken = self._tokens.take(self._order.need, earlier(self._tokens, self._queue, since))
            if taken is None:
                return
            self._waiting.popleft()
            self._queue.wait_no_more()  # jobs that have waited meanwhile come before its next one
            self._start(index, taken)
        self._queue.wait_no_more()

    def _start(self, index: int, taken: Held) -> None:
        """Start a job, which inherits its tokens."""
        name, running = self._order.job(index), self._queue.start(index)
        program = [sys.executable, "-m", "structlearn.jobs.clusters.runner", "job", str(self._path), str(index)]
        own = {
            "OMP_NUM_THREADS": str(self._order.resources.cpus_per_rank),
            **dict.fromkeys(("CUDA_VISIBLE_DEVICES", chooser()), ",".join(taken.gpus)),
        }
        env = outside(os.environ) | own | {_OUTER: json.dumps({key: os.environ.get(key) for key in own})}
        try:
            with (self._path.parent / f"{name}.log").open("ab") as file:
                child = worker.start(program, env, file, keep=(*taken.descriptors, running), bound=False)
        except OSError as error:  # no memory, no folder: structlearn retry goes on when that is fixed
            say(f"{name}: cannot be started ({error})", sys.stdout)
        else:
            self._queue.began(running, child.pid)
            self._running[index] = child
            cards = f", GPU(s) {','.join(taken.gpus)}" if taken.gpus else ""
            say(f"{name}: process {child.pid} on {len(taken.cpus)} CPU core(s){cards}", sys.stdout)
        finally:
            taken.close()
            os.close(running)

    def _give_sign_of_life(self) -> None:
        """Write a heartbeat for other machines, with the jobs that wait and run."""
        now, jobs = time.time(), {"pending": list(self._waiting), "running": list(self._running)}
        # A cancelled job counts as waiting until its turn comes: it takes long to look at 10,000 files.
        before, said = self._said
        if jobs == said and 0 <= now - before < BEAT_S:
            return
        with contextlib.suppress(OSError):  # a full disk: the next one may be written
            write_atomically(beat(self._path), json.dumps({"time": now, **jobs}), durable=False)
        self._said = now, jobs


def beat(path: Path) -> Path:
    """Return the file for the heartbeats of an order's runner."""
    return path.with_suffix(".alive")


def train_command(run_dir: Path, ranks: int) -> list[str]:
    """Return the command that makes a run with ranks on this machine."""
    several = ["--ranks", str(ranks)] if ranks > 1 else []
    where = [str(run_dir / "config.yaml"), "--run_dir", str(run_dir)]
    return [sys.executable, "-m", "structlearn.jobs", "train", *where, "--progress", "plain", *several]


def job(path: Path, index: int) -> int:
    """Make the runs of a job; return the exit code of :class:`structlearn.jobs.ranks.controller.Controller`."""
    order = Order.read(path)
    run_dirs, mine = [Path(each) for each in order.jobs[index]], partial(order.owns, index)
    outer = os.environ | json.loads(os.environ.get(_OUTER, "{}"))  # further jobs may use all GPUs, not just this one's
    env = {key: value for key, value in outer.items() if value is not None}
    return Controller(
        run_dirs,
        lambda run_dir: train_command(run_dir, order.resources.ranks),
        order.job(index),
        mine=mine,
        turns=Turns(run_dirs, "local", order.job(index), order.resources, mine, env),
    )()


def main() -> None:
    """Run one of the two processes."""
    which, path, number = sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])
    if which == "job":
        code = job(path, number)
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code)  # the next job waits for the tokens, and Python would take half a second to unload torch
    tokens = Tokens()
    kept = tokens.kept()
    runner = Runner(path, tokens, Queue(tokens.path / path.stem))
    if os.fork():  # the caller waits for this process only: the runner has begun
        os._exit(0)
    runner()
    os.close(number)
    os.close(kept)


if __name__ == "__main__":
    main()
