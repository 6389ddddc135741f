"""Train in the lab under a launcher, cause one fault, and follow the run to its end."""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import dropwhile, pairwise
from pathlib import Path
from typing import NamedTuple

import psutil

from structlearn.hpc.run_folder import is_resumable, read_status
from structlearn.jobs.clusters.run_watcher import open_watcher
from tests.hosts.lab import HOSTS, PATIENCE_S, Lab

ROOT = Path(__file__).parents[2]
OPEN_MPI = Path(f"{sys.prefix}-openmpi")
"""The environment that the Makefile makes."""
EXCHANGES = {
    "sync": {"name": "sync"},
    "local SGD": {"name": "persyn", "tau": 4},
    "gossip": {"name": "gossip", "rho": 0.5},
    "gossip, shrink": {"name": "gossip", "rho": 0.5},
}
STEPS, CHECKPOINT_EVERY, FAULT_AT_STEP = 200, 20, 30
OUTAGE_S = 10


@dataclass(frozen=True)
class Scenario:
    """One fault in one run.

    Attributes:
        launcher: MPICH, Open MPI or torchrun, on three hosts; or a SLURM sweep, on two of them. With ", elastic"
            torchrun restarts the ranks. With ", Open MPI" the sweep has that library instead of MPICH.
        exchange: of EXCHANGES.
        fault: outage: the link is down for ten seconds. cut off: it stays down. power loss: the host's processes end
            too. killed: only they end, including the launcher's daemon.
        host: where it happens. Rank 0 is on h1, and so are mpiexec, torchrun's store and the batch script.
        ranks_per_host: under mpiexec.
        deadline_s: ``compute.deadline_s``.
    """

    launcher: str
    exchange: str
    fault: str
    host: str = "h2"
    ranks_per_host: int = 1
    deadline_s: float = 600

    @property
    def in_sweep(self):
        return self.launcher.startswith("SLURM sweep")

    @property
    def elastic(self):
        return self.launcher == "torchrun, elastic"


@dataclass
class Outcome:
    """What became of a run. Seconds count from the fault.

    Attributes:
        interrupted: what ``structlearn status`` showed when all ranks had ended; empty if they continued.
        error: the error that it showed.
        ended_s: until all ranks had ended.
        recovered_s: until the first step of the ranks that finished the run; after an outage, the longest pause.
        steps_lost: steps of a rank that were trained again.
        launcher_ended: whether the launcher exited by itself on the healthy hosts.
        last_hosts: those that trained the last steps.
        status: the final status.
        output: of the launchers, and the run's log.
    """

    interrupted: str = ""
    error: str = ""
    ended_s: float = 0.0
    recovered_s: float = 0.0
    steps_lost: int = 0
    launcher_ended: bool = True
    last_hosts: list = field(default_factory=list)
    status: dict = field(default_factory=dict)
    output: str = ""

    @property
    def lost_hosts(self):
        """The hosts that one of our messages calls lost."""
        return sorted(set(re.findall(r"host (\w+) is lost", f"{self.error}\n{self.output}")))


class Step(NamedTuple):
    time: float
    host: str
    pid: int
    world_size: int
    number: int


def warm_environment(cold):
    """Return an environment whose ranks fork from a process that has loaded torch, once these processes are ready."""
    warm = cold | {"PYTHONPATH": os.pathsep.join(map(str, [ROOT / "tests/support/warm", ROOT / "tests/hosts", ROOT]))}
    pythons = [prefix / "bin" / "python" for prefix in (Path(sys.prefix), OPEN_MPI) if prefix.exists()]
    start = "import os; from tests.support.warm.start import start; start(dict(os.environ))"
    for program, environment in ((start, cold), ("pass", warm)):
        for python in pythons:
            subprocess.run([python, "-c", program], env=environment, check=True, timeout=600, start_new_session=True)
    return warm


def mpiexec_python(lab, library, hosts, ranks_per_host, *, tolerant):
    """Return the command that starts Python as the ranks of MPICH or Open MPI."""
    if library == "MPICH":
        prefix, options = Path(sys.prefix), ["-launcher", "ssh", "-launcher-exec", lab.ssh]
    else:
        prefix, options = OPEN_MPI, ["--allow-run-as-root", "--bind-to", "none", "--prtemca", "plm_ssh_agent", lab.ssh]
    if tolerant:
        options += ["--with-ft", "ulfm", "--prtemca", "oob_tcp_keepalive_time", "0"]
    places = ["-host", ",".join(f"{host}:{ranks_per_host}" for host in hosts), "-n", ranks_per_host * len(hosts)]
    path = f"PATH={prefix / 'bin'}{os.pathsep}{lab.environment['PATH']}"
    return ["env", path, "mpiexec", *options, *places, prefix / "bin" / "python"]


def play(scenario, folder, environment):
    """Return the outcome of a scenario. Outside a sweep, a run that ends is launched again on the healthy hosts."""
    with Lab(folder, environment) as lab:
        return Trial(scenario, lab).play()


class Trial:
    def __init__(self, scenario, lab):
        self.scenario, self.lab, self.outcome = scenario, lab, Outcome()
        self.run_dir, self.launchers = lab.folder / "run", {}
        self.healthy = [host for host in HOSTS if host != scenario.host or scenario.fault == "outage"]

    def play(self):
        lab, outcome = self.lab, self.outcome
        self.start()
        lab.wait(lambda: any(step.number >= FAULT_AT_STEP for step in self.steps()), "the first steps")
        lab.wait(lambda: is_resumable(self.run_dir), "a checkpoint")
        first_ranks = {step.pid for step in self.steps()}
        began = time.time()
        self.cause_fault()
        if self.scenario.fault != "outage":
            self.follow_loss(first_ranks, began)
        (lab.folder / "hurry").touch()
        lab.wait(lambda: not any(map(_is_alive, {step.pid for step in self.steps()})), "the end of all ranks")
        self.wait_for_launchers()
        if self.scenario.fault == "outage":
            times = [step.time for step in self.steps() if step.time > began - 1]
            outcome.recovered_s = max(later - earlier for earlier, later in pairwise(times))
        if self.scenario.in_sweep:
            lab.wait(lambda: not lab.run("login", ["squeue", "--noheader"]), "the end of the job")
        outcome.last_hosts = sorted({step.host for step in self.steps()[-STEPS:]})
        outcome.status = read_status(self.run_dir)
        logs = (lab.folder / "launcher.log", self.run_dir / "logs" / "output.log")
        outcome.output = "".join(log.read_text(errors="replace") for log in logs if log.exists())
        return outcome

    def start(self):
        scenario, lab = self.scenario, self.lab
        tolerance = "shrink" if "shrink" in scenario.exchange else "none"
        config = {
            "steps": STEPS,
            "evaluation": {"every_steps": STEPS},
            "data": {"name": "digits", "batch_size": 8},
            "model": {"name": "mlp", "widths": [32]},
            "optimizer": {"name": "sgd"},
            "exchange": EXCHANGES[scenario.exchange],
            "checkpoint": {"every_steps": CHECKPOINT_EVERY},
            "callbacks": ["paced:Pace"],
            "compute": {"deadline_s": scenario.deadline_s, "fault_tolerance": tolerance},
        }
        if not scenario.in_sweep:
            (lab.folder / "run.yaml").write_text(json.dumps(config))
            self.launch(HOSTS)
            return
        resources = {"ranks": 2, "nodes": 2, "timeout_min": 30}
        (lab.folder / "run.yaml").write_text(json.dumps(config | {"resources": resources, "run_dir": "sweep"}))
        lab.start_slurm()
        python = OPEN_MPI / "bin" / "python" if "Open MPI" in scenario.launcher else sys.executable
        lab.run("login", [python, "-m", "structlearn.jobs", "submit", "run.yaml", "--cluster", "slurm"])
        (self.run_dir,) = (path.parent for path in lab.folder.glob("sweep/*/config.yaml"))

    def launch(self, hosts):
        lab, local = self.lab, self.scenario.ranks_per_host
        train = ["-m", "structlearn.jobs", "train", "run.yaml", "--run_dir", "run", "--progress", "plain"]
        if self.scenario.launcher.startswith("torchrun"):
            torchrun = [sys.executable, "-m", "torch.distributed.run", "--no-python"]
            if self.scenario.elastic:  # with a shared store, torchrun fails when a host joins late
                torchrun = ["env", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1", *torchrun]
            for number, host in enumerate(hosts):
                if self.scenario.elastic:
                    node = ["--nnodes", f"2:{len(hosts)}", "--max-restarts", 3]
                    node += ["--rdzv-backend", "c10d", "--rdzv-endpoint", hosts[0]]
                else:
                    node = ["--nnodes", len(hosts), "--master-addr", hosts[0], "--node-rank", number]
                self.launchers[host] = lab.start(host, [*torchrun, *node, sys.executable, *train])
            return
        python = mpiexec_python(lab, self.scenario.launcher, hosts, local, tolerant="shrink" in self.scenario.exchange)
        self.launchers[hosts[0]] = lab.start(hosts[0], [*python, *train])

    def cause_fault(self):
        fault, host = self.scenario.fault, self.scenario.host
        if fault == "power loss":  # or it could still write a heartbeat while its link is down
            self.lab.freeze(host)
        if fault != "killed":
            self.lab.cut(host)
        if fault in {"killed", "power loss"}:
            self.lab.kill(host)
        if fault == "outage":
            time.sleep(OUTAGE_S)
            self.lab.reconnect(host)

    def follow_loss(self, first_ranks, began):
        """Wait until the survivors continue, or until all ranks have ended and new ones train."""
        lab, outcome = self.lab, self.outcome

        def shrunk():
            return [step for step in self.steps() if step.pid in first_ranks and step.world_size < len(first_ranks)]

        lab.wait(lambda: shrunk() or not any(map(_is_alive, first_ranks)), "the ranks to continue or end")
        continues = bool(shrunk())
        if self.scenario.fault == "killed":  # mpiexec kills the survivors a moment later, but may miss one
            lab.wait(lambda: not any(map(_is_alive, first_ranks)), "the ranks to end")
            continues = read_status(self.run_dir)["state"] == "done"
        if continues:
            outcome.recovered_s = shrunk()[0].time - began
            return
        outcome.ended_s = time.time() - began
        if self.scenario.in_sweep or self.scenario.elastic:
            outcome.interrupted = "requeued"
        else:
            self.wait_for_launchers()
            watcher = open_watcher(self.run_dir)
            lab.wait(lambda: watcher.poll().ended, "the status to show the end")
            (state,) = watcher.poll().states
            outcome.interrupted, outcome.error = state.kind, state.error
            self.launch(self.healthy)
        resumed = lab.wait(lambda: [step for step in self.steps() if step.pid not in first_ranks], "the run to resume")
        outcome.recovered_s = resumed[0].time - began
        outcome.steps_lost = (
            max(step.number for step in self.steps() if step.pid in first_ranks) - resumed[0].number + 1
        )

    def wait_for_launchers(self):
        for host in self.launchers.keys() & self.healthy:
            try:
                self.launchers[host].wait(PATIENCE_S)
            except subprocess.TimeoutExpired:
                self.outcome.launcher_ended = False

    def steps(self):
        path = self.lab.folder / "steps"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        steps = [Step(float(at), host, *map(int, numbers)) for at, host, *numbers in map(str.split, lines)]
        if self.scenario.elastic:  # it may begin without the last host
            return list(dropwhile(lambda step: step.world_size < len(HOSTS), steps))
        return steps


def _is_alive(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False
