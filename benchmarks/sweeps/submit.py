"""How long a person waits for ``structlearn submit`` and ``status``, on a SLURM of this machine.

    python -m benchmarks.sweeps.submit [--rounds 5]

Whole commands, from the shell to the prompt. Beside ``submit`` stands a script by hand that gives submitit as many
calls and nothing else: no check of a run's configuration, no folder, no record of what was submitted. Beside
``status`` stands a script that reads the status file of every run, one after the other, and counts. Jobs are held, so
that nothing trains meanwhile; SLURM is that of tests/slurm (needs root, and its Debian packages), with arrays of up to
1,001 jobs.

A sweep of a built-in model has no code to copy. For a custom model, ``submit`` also copies its module, and checks it in
a process that imports torch.
"""

import json
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table
from structlearn.hpc.config import yaml_io
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt
from structlearn.jobs.sweep.state.sweep_folder import METADATA_DIR, RUNS_FILE, Submission, SweepFolder

SLURM = runpy.run_path(str(Path(__file__).parents[2] / "tests" / "slurm" / "cluster.py"))
BY_HAND = """
import sys, submitit
calls, folder = int(sys.argv[1]), sys.argv[2]
for start in range(0, calls, 1001):
    executor = submitit.AutoExecutor(folder=folder, cluster="slurm")
    executor.update_parameters(timeout_min=5, slurm_additional_parameters={"hold": True})
    executor.submit_array([submitit.helpers.CommandFunction(["true"])] * min(1001, calls - start))
"""
COUNT = """
import collections, json, pathlib, sys
files = pathlib.Path(sys.argv[1]).glob("*/status.json")
print(collections.Counter(json.loads(each.read_text())["state"] for each in files))
"""
STATES = ("running", "done", "done", "done", "stopped", "failed")
STATUS_RUNS = 10_000
SUBMISSIONS = ((1000, "built-in"), (1000, "custom"), (5000, "built-in"))
MODELS = {"built-in": "mlp", "custom": "network:build"}
NETWORK = """
from torch import nn
def build():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
"""


def seconds(line: list[str], env: dict[str, str], folder: Path) -> float:
    """Return the seconds that a command takes in a folder."""
    began = time.perf_counter()
    # Without a pipe, a wait with a timeout would look for the end only every 50 ms.
    subprocess.run(line, env=env, cwd=folder, check=True, stdout=subprocess.PIPE, timeout=600)
    return time.perf_counter() - began


def submitting(
    folder: Path, runs: int, model: str, env: dict[str, str]
) -> tuple[Callable[[], float], Callable[[], float]]:
    """Time `structlearn submit` of new runs, and a submitit array of as many calls."""
    numbers = iter(range(10**6))
    folder.mkdir()
    (folder / "network.py").write_text(NETWORK)

    def ours() -> float:
        number = next(numbers)
        file = folder / f"sweep-{runs}-{number}.yaml"
        needs = {"ranks": 2, "nodes": 2, "sbatch": {"hold": True}}
        values = {"run_dir": str(folder / f"{runs}-{number}"), "sweep": {"seeds": runs}, "resources": needs}
        file.write_text(yaml_io.dump_yaml(values | {"model": {"name": model}}))
        took = seconds(
            [sys.executable, "-m", "structlearn.jobs", "submit", str(file), "--cluster", "slurm"], env, folder
        )
        subprocess.run(["scancel", "--me"], env=env, check=True)
        return took

    def by_hand() -> float:
        took = seconds([sys.executable, "-c", BY_HAND, str(runs), str(folder / f"hand-{next(numbers)}")], env, folder)
        subprocess.run(["scancel", "--me"], env=env, check=True)
        return took

    return ours, by_hand


def large(folder: Path, runs: int) -> None:
    """Create a large sweep folder, with each run as it looks after one or two attempts."""
    sweep = SweepFolder(folder)
    sweep.logs.mkdir(parents=True)
    names = [f"{number:012x}" for number in range(runs)]
    needs = {"ranks": 2}
    entries = {name: {"label": f"lr=0.1 seed={number}", "resources": needs} for number, name in enumerate(names)}
    (folder / METADATA_DIR / RUNS_FILE).write_text(json.dumps({"runs": entries}))
    for start in range(0, runs, 1000):
        jobs = {f"{start + 1}_{index}": [name] for index, name in enumerate(names[start : start + 1000])}
        sweep.append_submission(Submission(time.time(), "slurm", jobs))
    for number, name in enumerate(names):
        run_dir = sweep.run_dir(name)
        run_dir.mkdir()
        state = STATES[number % len(STATES)]
        status = {"state": state, "heartbeat": time.time(), "epoch": 3, "epochs": 9, "test_accuracy": 0.9}
        (run_dir / "status.json").write_text(json.dumps(status))
        if state != "running":
            append_attempt(run_dir, Attempt("1_0", 0.0, 1.0, 0, state))


def main() -> None:
    rounds = make_parser(__doc__, 5).parse_args().rounds
    lines = ["| what | structlearn, s | beside it, s | ratio |", "|---|---|---|---|"]
    with tempfile.TemporaryDirectory() as name, SLURM["Cluster"](max_array_size=1001) as slurm:
        folder, env = Path(name), slurm.env()
        large(folder / "large", STATUS_RUNS)
        status = [sys.executable, "-m", "structlearn.jobs", "status", str(folder / "large")]
        count = [sys.executable, "-c", COUNT, str(folder / "large")]
        # `status` comes first: once the heartbeats are old, the running runs count as lost.
        pairs: dict[str, tuple[Callable[[], float], Callable[[], float]]] = {
            f"status over {STATUS_RUNS:,} run folders, over reading their status files": (
                lambda: seconds(status, env, folder),
                lambda: seconds(count, env, folder),
            )
        }
        for runs, model in SUBMISSIONS:
            what = f"submit of {runs:,} runs of a {model} model, over submitit alone"
            pairs[what] = submitting(folder / f"{model}-{runs}", runs, MODELS[model], env)
        for what, (ours, theirs) in pairs.items():
            found = interleave({"ours": ours, "theirs": theirs}, rounds)
            both = found["ours"], found["theirs"]
            lines.append(f"| {what} | {format_median(both[0])} | {format_median(both[1])} | {format_ratio(*both)} |")
    publish_table("submit", f"Submitting and looking: median [quartiles] of {rounds} rounds", lines)


if __name__ == "__main__":
    main()
