"""Train a small form of the ImageNet example on a real SLURM, on a disk that it fits only without its trials' models.

    python tests/stress/quota/run.py [--work runs/quota]

It rehearses the study, and gives a tmpfs a little more than the forecast peak. The study trains there twice: with
``keep_models: false`` and a purge of its oldest trials, and then without that key, so that the disk fills.
Each check prints a line, and the exit code is 1 if any fails. The commands' output goes to ``commands.log``.
"""

import argparse
import contextlib
import json
import os
import runpy
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from PIL import Image

from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.overrides import set_dotted_key
from structlearn.jobs.sweep.state.attempts import Attempt, read_attempts
from structlearn.jobs.sweep.state.disk_room import DISK_FULL
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
WARM = ROOT / "tests" / "support" / "warm"
slurm = runpy.run_path(str(ROOT / "tests" / "slurm" / "cluster.py"))
warm = runpy.run_path(str(WARM / "start.py"))

CLASSES, IMAGES = 6, {"train": 50, "val": 20}
HEADROOM = 1.15
"""The disk's size, as a multiple of the forecast peak with ``keep_models: false``."""
MAX_FORECAST_ERROR = 1.5
PATIENCE_S = 900.0
PMIX_SETTING = {"PMIX_MCA_gds": "hash"}
failures: list[str] = []


def check(claim: str, *, holds: object) -> None:
    print(time.strftime("%H:%M:%S"), "ok    " if holds else "FAILED", claim, flush=True)
    if not holds:
        failures.append(claim)


def write_images(root: Path) -> None:
    """Write a folder with ImageNet's layout. An image is its class's faint pattern, with noise in coarse blocks."""
    generator = np.random.default_rng(0)
    for label in range(CLASSES):
        pattern = generator.integers(0, 80, 3) + generator.integers(0, 48, (4, 4, 3))
        for split, count in IMAGES.items():
            folder = root / split / f"n{label:08}"
            folder.mkdir(parents=True)
            for number in range(count):
                pixels = (pattern + generator.integers(0, 128, (4, 4, 3))).astype(np.uint8)
                Image.fromarray(pixels).resize((40, 40)).save(folder / f"n{label:08}_{number}.JPEG")


@contextlib.contextmanager
def mounted_tmpfs(path: Path) -> Iterator[None]:
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", path], check=True, timeout=60)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True, timeout=60)


@contextlib.contextmanager
def measure_peak(disk: Path) -> Iterator[dict[str, int]]:
    """Yield the most bytes and files that a file system has held so far, from a look every 10 ms."""
    peak, ended = {"bytes": 0, "files": 0}, threading.Event()

    def watch() -> None:
        while not ended.wait(0.01):
            now = os.statvfs(disk)
            peak["bytes"] = max(peak["bytes"], (now.f_blocks - now.f_bfree) * now.f_frsize)
            peak["files"] = max(peak["files"], now.f_files - now.f_ffree)

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield peak
    finally:
        ended.set()


class Study:
    """The study as its user sees it. Its runs are on the small disk, and its other files in `work`."""

    def __init__(self, cluster: Any, work: Path, *, keep_models: bool) -> None:
        self.cluster, self.work = cluster, work
        self.name = "kept" if keep_models else "dropped"
        self.folder = SweepFolder(work / "disk" / self.name)
        self.file, self.setup_log = work / f"{self.name}.yaml", work / f"{self.name}-setup.log"
        report = f'echo "$STACKED,$PMIX_MCA_gds" >> {shlex.quote(str(self.setup_log))}'
        changes = yaml_io.load_yaml(HERE / "small.yaml") | {
            "run_dir": str(self.folder.path),
            "data.root": str(work / "images.h5"),
            "resources.setup": ['export STACKED="x$STACKED"', report],
            "sweep.tuning.keep_models": keep_models,
        }
        values = yaml_io.load_yaml(ROOT / "examples" / "imagenet" / "sweep.yaml")
        for key, value in changes.items():
            set_dotted_key(values, key, value)
        self.file.write_text(yaml_io.dump_yaml(values))

    def structlearn(self, *words: str | Path) -> str:
        """Run a command that must succeed, and return its standard output."""
        done = subprocess.run(
            [sys.executable, "-m", "structlearn.jobs", *words],
            env=self.cluster.env() | PMIX_SETTING, cwd=self.work, capture_output=True, text=True,
            timeout=PATIENCE_S, check=False,
        )  # fmt: skip
        with (self.work / "commands.log").open("a") as log:
            log.write(f"\n$ structlearn {shlex.join(map(str, words))}\n{done.stderr}{done.stdout}")
        if done.returncode:
            raise RuntimeError(f"structlearn {words[0]} ended with {done.returncode}:\n{done.stderr}{done.stdout}")
        return done.stdout

    def submit(self, *options: str) -> str:
        return self.structlearn("submit", self.file, "--cluster", "slurm", *options)

    def wait(self, until: Callable[[], bool] = lambda: False) -> None:
        """Return when the queue is empty, or the condition holds."""
        deadline = time.monotonic() + PATIENCE_S
        while not until() and self.cluster.run("squeue", "-h").strip():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.folder.path} has not ended within {PATIENCE_S:.0f} s")
            time.sleep(1)

    def attempts(self) -> dict[str, list[Attempt]]:
        """Return each run's launches, without the marks that commands leave."""
        logs = {run: read_attempts(self.folder.run_dir(run)) for run in self.folder.runs()}
        return {run: [attempt for attempt in log if attempt.job] for run, log in logs.items()}

    def list_runs(self, *, trials: bool) -> list[str]:
        return [run.id for run in self.folder.runs().values() if run.is_trial == trials]

    def write_table(self) -> pd.DataFrame:
        """Run ``paper``, check that the study is complete, and return the table's scores."""
        self.structlearn("status", self.folder.path, "--disk")
        runs = json.loads(self.structlearn("status", self.folder.path, "--json"))["runs"]
        check(f"all {len(runs)} runs are done", holds=all(run["kind"] == "done" for run in runs))
        out = self.work / f"{self.name}-paper"
        self.structlearn("paper", self.folder.path, "--out", out)
        table = pd.read_csv(out / "table.csv").query("score == 'test_accuracy'")[["setting", "mean", "std", "seeds"]]
        check("paper writes a table of three rows", holds=len(table) == 3 and (out / "table.tex").exists())
        return table


def train_without_models(study: Study, forecast: dict[str, Any]) -> pd.DataFrame:
    """Train with ``keep_models: false``, and purge the first round's trials once the final runs have jobs."""
    study.setup_log.unlink()  # the rehearsal's
    with measure_peak(study.folder.path.parent) as peak:
        submitted = len(json.loads(study.submit("--json")).get("jobs", ()))
        oldest = study.list_runs(trials=True)
        study.wait(lambda: bool(study.list_runs(trials=False)))
        launches = {run: study.attempts()[run] for run in oldest}
        for run in oldest:
            shutil.rmtree(study.folder.run_dir(run))
        submitted += len(json.loads(study.submit("--json")).get("jobs", ()))
        study.wait()
    for unit in ("bytes", "files"):
        ratio = forecast[f"peak_{unit}"] / peak[unit]
        check(
            f"the forecast of {forecast[f'peak_{unit}']:,} {unit} is {ratio:.2f} times the measured {peak[unit]:,}",
            holds=1 / MAX_FORECAST_ERROR <= ratio <= MAX_FORECAST_ERROR,
        )
    attempts = study.attempts()
    check(f"none of the {len(oldest)} purged trials has trained again", holds=not any(map(attempts.get, oldest)))
    attempts |= launches
    check("each run was launched once", holds=all([one.how for one in log] == ["done"] for log in attempts.values()))
    spans = [(one.began, one.ended) for log in attempts.values() for one in log]
    at_once = max(sum(began <= moment < ended for began, ended in spans) for moment, _ in spans)
    check(f"up to {at_once} runs have trained at once", holds=at_once > 1)
    jobs = study.setup_log.read_text().splitlines()
    check(f"submit has made {submitted} of the {len(jobs)} jobs, and jobs the others", holds=len(jobs) > submitted)
    check("each job ran setup once, with the PMIx setting", holds=set(jobs) == {"x,hash"})
    return study.write_table()


def check_full_disk(study: Study) -> None:
    status = study.structlearn("status", study.folder.path, "--disk")
    check("status names the full disk", holds=DISK_FULL in " ".join(status.split()))
    logs = [path.read_text() for path in study.folder.logs.rglob("*.out")]
    naming = sum(DISK_FULL in log for log in logs)
    check(f"the logs of {naming} jobs name it so far", holds=naming)
    check("no job's log has a traceback", holds=not any("Traceback" in log for log in logs))
    ends = [attempt.how for log in study.attempts().values() for attempt in log]
    check(f"{ends.count('stopped')} launches have stopped, and none counts as failed", holds="failed" not in ends)


def follow_advice(study: Study) -> None:
    lines = study.structlearn("status", study.folder.path).splitlines()
    advice = {line.partition("   ")[0] for line in lines if line.startswith("structlearn ")}
    check(f"status advises one command: {', '.join(advice)}", holds=len(advice) == 1)
    print(study.structlearn(*shlex.split(advice.pop())[1:]), end="", flush=True)


def train_until_full(study: Study) -> pd.DataFrame:
    """Train with the trials' models until the disk is full, make room, and follow the advice of ``status``."""
    study.submit()
    study.wait()
    check_full_disk(study)

    # Another file takes the last byte while all jobs wait in the queue.
    study.cluster.run("scontrol", "update", "partition=main", "state=down")
    study.structlearn("clean", study.folder.path)
    follow_advice(study)
    other_file = study.folder.path.with_name("other")
    other_file.write_bytes(bytes(shutil.disk_usage(other_file.parent).free))
    study.cluster.run("scontrol", "update", "partition=main", "state=up")
    study.wait()
    check_full_disk(study)

    study.structlearn("clean", study.folder.path, "--all", "--only", "stage=tuning")
    other_file.unlink()
    follow_advice(study)
    study.wait()
    return study.write_table()


def run_trial(cluster: Any, work: Path) -> None:
    dropped, kept = (Study(cluster, work, keep_models=keep) for keep in (False, True))
    write_images(work / "images")
    dropped.structlearn("data", "pack", "images", "--imagenet", "--out", "images.h5")
    forecast = json.loads(dropped.submit("--rehearse", "--json"))
    size = round(HEADROOM * forecast["peak_bytes"])
    subprocess.run(["mount", "-o", f"remount,size={size}", work / "disk"], check=True, timeout=60)
    print(f"the disk has {size:,} bytes", flush=True)
    report = kept.submit("--rehearse")
    print(report, flush=True)
    check("without the key, the rehearsal warns, and names it", holds="WARNING" in report and "keep_models" in report)
    table = train_without_models(dropped, forecast)
    shutil.move(dropped.folder.path, work)
    print(table.to_string(index=False), flush=True)
    check("both studies have the same table", holds=train_until_full(kept).equals(table))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--work", type=Path, default=ROOT / "runs" / "quota", help="a folder that does not exist yet")
    work = parser.parse_args().work.absolute()
    if reason := slurm["missing"]():
        sys.exit(reason)
    if work.exists():
        sys.exit(f"{work} exists; remove it, or give another --work")
    work.mkdir(parents=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended by a signal"))  # the cluster and the disk are taken down
    # As in tests/slurm, commands and ranks fork from a process that has imported torch.
    os.environ.update(OMP_NUM_THREADS="1", PYTHONPATH=str(ROOT), STRUCTLEARN_SITE="", COLUMNS="200")
    os.environ["PYTEST_WARM"] = tempfile.mkdtemp(prefix=f"warm-{os.getpid()}-")
    warm["start"](dict(os.environ))
    os.environ["PYTHONPATH"] = f"{WARM}{os.pathsep}{ROOT}"
    with mounted_tmpfs(work / "disk"), slurm["Cluster"]() as cluster:
        try:
            run_trial(cluster, work)
        finally:
            shutil.copytree(work / "disk", work, dirs_exist_ok=True, ignore=shutil.ignore_patterns("checkpoints"))
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
