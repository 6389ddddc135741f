"""The record's `network_bytes` beside the kernel's counters, for each exchange between two hosts.

python -m benchmarks.distributed.network_bytes [NAME ...]

It needs root. The hosts are network namespaces of this machine (tests/hosts/lab.py). The kernel counts what both have
sent during the whole command: also the start, an evaluation, a checkpoint and the headers of TCP.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path

import yaml

from benchmarks.measure import publish_table
from structlearn import analysis
from tests.hosts.lab import PATIENCE_S, Lab, missing
from tests.hosts.scenarios import mpiexec_python

HOSTS = ("h1", "h2")
RUN = {
    "steps": 240,
    "evaluation": {"every_steps": 240},
    "data": {"name": "digits", "batch_size": 16},
    "model": {"name": "mlp", "widths": [512, 512]},
    "optimizer": {"name": "sgd", "lr": 0.01},
}
SYNC, LOCAL_SGD = {"exchange": {"name": "sync"}}, {"exchange": {"name": "persyn", "tau": 4}}
CASES = {
    "sync": SYNC,
    "sync, auto": SYNC | {"optimizer": {"name": "auto"}},
    "sync, PowerSGD": {"exchange": {"name": "sync", "compress": "powersgd"}},
    "sync, torchrun": SYNC,
    "sharded": SYNC | {"compute": {"shard": 2}},
    "sharded, auto": SYNC | {"compute": {"shard": 2}, "optimizer": {"name": "auto"}},
    "local SGD, uncompressed": LOCAL_SGD,
    "local SGD, int8": {"exchange": {"name": "persyn", "tau": 2, "compress": "int8"}},
    "gossip, uncompressed": {"exchange": {"name": "gossip", "rho": 0.5}},
    "async_mean": {"exchange": {"name": "async_mean"}},
    "EASGD": {"exchange": {"name": "easgd", "tau": 2}},
    "Downpour, a server by itself": {"exchange": {"name": "downpour", "tau": 2, "master": "own"}},
    "custom all-reduce": {"exchange": {"name": "custom:Averaging"}},
    "custom all-gather": {"exchange": {"name": "custom:Gathering"}},
}
CUSTOM = """
import structlearn

class Averaging(structlearn.CustomExchange):
    def after_step(self):
        self.set_weights(self.all_reduce(self.get_weights(), op="mean"))

class Gathering(structlearn.CustomExchange):
    def after_step(self):
        self.set_weights(self.all_gather(self.get_weights()).mean(0))
"""


def kernel_bytes(lab: Lab) -> int:
    return sum(int(lab.run(host, ["cat", "/sys/class/net/eth0/statistics/tx_bytes"])) for host in HOSTS)


def train(lab: Lab, name: str, run_dir: str) -> None:
    (lab.folder / "run.yaml").write_text(yaml.safe_dump(RUN | CASES[name] | {"run_dir": run_dir}))
    command = ["-m", "structlearn.jobs", "train", "run.yaml"]
    if "torchrun" in name:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nnodes", 2, "--master-addr", HOSTS[0]]
        launchers = [lab.start(host, [*torchrun, "--node-rank", node, *command]) for node, host in enumerate(HOSTS)]
    else:
        launchers = [lab.start(HOSTS[0], [*mpiexec_python(lab, "MPICH", HOSTS, 1, tolerant=False), *command])]
    if any(launcher.wait(PATIENCE_S) for launcher in launchers):
        sys.exit((lab.folder / "launcher.log").read_text())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of: {'; '.join(CASES)}")
    names = parser.parse_args().names
    if reason := missing():
        sys.exit(reason)
    rows = []
    with tempfile.TemporaryDirectory() as folder, Lab(Path(folder), os.environ | {"OMP_NUM_THREADS": "1"}) as lab:
        (lab.folder / "custom.py").write_text(CUSTOM)
        for number, name in enumerate(names or CASES):
            before = kernel_bytes(lab)
            train(lab, name, f"run{number}")
            sent = kernel_bytes(lab) - before
            counted = analysis.load(lab.folder / f"run{number}").epochs["network_bytes"].iloc[-1]
            rows.append(f"| {name} | {counted / 1e6:.1f} | {sent / 1e6:.1f} | {counted / sent:.3f} |")
            print(rows[-1], file=sys.stderr)
    if not names:
        method = (
            "An MLP of 0.3 M parameters takes 240 steps on each of two hosts, under MPICH unless torchrun is named."
        )
        header = ["| Exchange | `network_bytes`, MB | Kernel, MB | Ratio |", "|---" * 4 + "|"]
        publish_table("network_bytes", "Counted bytes beside the kernel's", [method, "", *header, *rows])


if __name__ == "__main__":
    main()
