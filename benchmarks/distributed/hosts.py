"""Faults between hosts, by launcher and exchange: the outcome, the seconds to recover, and the steps lost.

python -m benchmarks.distributed.hosts runs/hosts

It needs root, SLURM with PMIx (Debian's libpmix-dev), and the Open MPI environment that `make test` creates. The hosts
are network namespaces of this machine (tests/hosts/lab.py). Each outcome is kept in the folder, so the same command
resumes.
"""

import argparse
import json
import os
import re
import shutil
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from benchmarks.measure import publish_table
from tests.hosts import lab, scenarios
from tests.hosts.scenarios import Outcome, Scenario
from tests.slurm import cluster

EXCHANGES = {
    "Open MPI": ("gossip, shrink", "sync", "local SGD", "gossip"),
    "SLURM sweep": ("sync", "local SGD", "gossip"),
    "SLURM sweep, Open MPI": ("gossip",),
    "MPICH": ("sync", "local SGD", "gossip"),
    "torchrun": ("sync", "local SGD"),  # it has no MPI, which gossip needs
    "torchrun, elastic": ("sync",),
}
FAULTS = (("outage", "h2"), ("power loss", "h2"), ("power loss", "h1"), ("cut off", "h1"), ("killed", "h2"))
METHOD = """\
One run a row, up to {at_once} at a time, with the default `compute.deadline_s`. A step takes 0.25 s, a checkpoint
comes every 20 steps, and the fault soon after step 30. Ranks start with torch already loaded, except under elastic
torchrun. Seconds count from the fault.

- **Exchanges:** local SGD (`tau: 4`) and gossip (`rho: 0.5`) are uncompressed.
- **Hosts:** three network namespaces with one rank each. h1 has rank 0, and mpiexec, torchrun's store or the batch
  script. A sweep's job has two of them, under srun with MPICH unless Open MPI is named. *Elastic* is
  `--nnodes 2:3 --max-restarts 3 --rdzv-backend c10d --rdzv-endpoint h1`, with `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`.
  It has no rows for h1: the ranks stop and name it, but torchrun cannot restart them without its store, and waits.
- **Faults:** in an *outage* the link is down for 10 s. *Cut off*: it stays down, and the host still reaches the run's
  folder. *Power loss*: its processes end too. *Killed*: only its processes end, the launcher's daemon among them.
- **Host named:** as lost, in the run's log or by `structlearn status`.
- **Ended:** until no rank is left. **Recovered:** until the next step of the ranks that finish the run; for an outage,
  the longest time without a step. **Steps lost:** those that the furthest rank repeats.
- **Relaunched:** by this script, on the two healthy hosts, once `structlearn status` shows the end. A sweep gets no
  help. Its SLURM has `SlurmdTimeout=60` and requeues after 5 s; the defaults are 300 and 120 s.
"""


def load_or_play(scenario: Scenario, root: Path, environment: dict[str, str]) -> Outcome:
    folder = root / re.sub(r"\W+", "-", f"{scenario.launcher} {scenario.exchange} {scenario.host} {scenario.fault}")
    saved = folder / "outcome.json"
    if not saved.exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        outcome = scenarios.play(scenario, folder, environment)
        saved.write_text(json.dumps(asdict(outcome)))
        print(format_row(scenario, outcome), file=sys.stderr)
    return Outcome(**json.loads(saved.read_text()))


def format_row(scenario: Scenario, outcome: Outcome) -> str:
    if not outcome.interrupted:
        course = f"{outcome.status['world_size']} ranks continue"
    elif outcome.interrupted == "requeued":
        course = "resumes by itself"
    else:
        course = f"`{outcome.interrupted}`, relaunched"
    if not outcome.launcher_ended:
        course += "; the launcher hangs"
    named = outcome.lost_hosts or re.findall(r"hosts (\w+ and \w+) both run", outcome.output)[:1]
    cells = (
        scenario.launcher, scenario.exchange, f"{scenario.host} {scenario.fault}", course, ", ".join(named),
        f"{outcome.ended_s:.0f}" if outcome.interrupted else "", f"{outcome.recovered_s:.0f}", outcome.steps_lost,
        outcome.status["state"],
    )  # fmt: skip
    return f"| {' | '.join(map(str, cells))} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--at-once", type=int, default=6)
    arguments = parser.parse_args()
    if reason := lab.missing() or cluster.missing():
        sys.exit(reason)
    cases = [
        Scenario(launcher, exchange, *fault)
        for launcher, exchanges in EXCHANGES.items()
        for exchange in exchanges
        for fault in FAULTS
    ]
    cases = [case for case in cases if not (case.elastic and case.host == "h1")]
    warm = tempfile.mkdtemp(prefix=f"warm-{os.getpid()}-")  # its processes remove it
    cold = os.environ | {"OMP_NUM_THREADS": "1", "STRUCTLEARN_SITE": "", "PYTEST_WARM": warm}
    environment = scenarios.warm_environment(cold | {"PYTHONPATH": str(scenarios.ROOT)})
    with ThreadPoolExecutor(arguments.at_once) as pool:
        futures = {case: pool.submit(load_or_play, case, arguments.folder.absolute(), environment) for case in cases}
    header = (
        "| Launcher | Exchange | Fault | Outcome | Host named | Ended, s | Recovered, s | Steps lost | Final state |"
    )
    rows = [format_row(case, future.result()) for case, future in futures.items()]
    method = METHOD.format(at_once=arguments.at_once)
    publish_table("hosts", "Faults between hosts", [method, header, "|---" * 9 + "|", *rows])


if __name__ == "__main__":
    main()
