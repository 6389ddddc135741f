"""Train with each optimizer of several packages in a run and in a plain loop, and resume the run in a new process.

    python tests/stress/optimizers/run.py mlp

The other trials are `two_ranks` and `device`. Each writes a row for each optimizer to ``results/TRIAL.csv``. What is
there is not run again. Each run is a fork of this process, which has imported torch and the packages.
"""

# ruff: noqa: E402  the simulated device is loaded between the imports

import argparse
import copy
import importlib
import json
import os
import signal
import socket
import sys
import tempfile
import traceback
import warnings
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, Final

HERE = Path(__file__).resolve().parent

if sys.argv[1:2] == ["device"]:  # the simulation must be loaded before torch
    sys.path.append(str(HERE.parents[1] / "support" / "cuda"))
    import device_startup
    import simulated_cuda
    from simulated_cuda.build import build_library

    os.environ[simulated_cuda.LIBRARY_VARIABLE] = str(build_library())
    device_startup.prepare_process()

import catalog
import h5py
import plain_loop
import torch
import torch._dynamo
from watcher import STOP_VARIABLE

from structlearn.analysis.resumable_csv import ResumableCsv
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank
from structlearn.hpc.run import train_run
from structlearn.hpc.run_folder import has_finished
from structlearn.hpc.runtime.errors import EXIT_STOPPED
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.startup.process_setup import freeze_objects
from structlearn.hpc.startup.rank_frame import rank_process

MLP: Final = {"name": "mlp", "widths": [16, 16]}
CNN: Final = {"name": "cnn", "channels": [4, 8], "hidden": [16], "norm": "batch", "pool": 2}
TRIALS: Final = {"mlp": (MLP, 1, "cpu"), "two_ranks": (CNN, 2, "cpu"), "device": (CNN, 1, "cuda")}
"""The model, the number of ranks and the device."""
COLUMNS: Final = ["optimizer", "result", "distance", "rounding", "resumes", "test_loss", "message"]
STOP_AT, DEADLINE_S = 21, 900
ROUNDING_FACTOR: Final = 10
"""A run may be this many times as far from the loop as the loop is from itself, with inputs that differ by rounding."""


def in_forks(folder: Path, *tasks: Callable[[], int]) -> int:
    """Run each task in a process of its own, with its output in `log`. Return the highest exit code."""
    children = []
    sys.stdout.flush()
    for task in tasks:
        children.append(os.fork())
        if children[-1]:
            continue
        code = 1
        try:
            signal.alarm(DEADLINE_S)
            log = os.open(folder / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(log, 1)
            os.dup2(log, 2)
            code = task()
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(code)
    return max(abs(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])) for child in children)


def run_values(trial: str, section: dict[str, Any], run_dir: Path) -> dict[str, Any]:
    """Return the configuration of a run of 32 steps."""
    model, ranks, device = TRIALS[trial]
    return {
        "run_dir": str(run_dir),
        "epochs": 2,
        "answer": "last",
        "data": {"name": "digits", "train_size": 512, "batch_size": 32 // ranks},
        "model": model,
        "optimizer": section,
        "exchange": {"name": "sync"},
        "compute": {"device": device, "threads": 1},
        "callbacks": [{"name": "watcher:Watcher"}],
    }


def warm_up(trial: str, run_dir: Path) -> None:
    """Import and cache what each run needs, so that no fork has to."""
    importlib.import_module("sklearn.datasets")
    if trial != "device":  # after a backward pass with a device, autograd does not work in a fork
        run_dir.mkdir()
        config = resolve_config(run_values("mlp", {"name": "torch.optim:Adam"}, run_dir))
        train_run(config, SingleProcess(), StopRequest(), progress="none")
        load_finished_run(run_dir, plain=False)
    freeze_objects()


def train(trial: str, section: dict[str, Any], run_dir: Path, stop_at: int = 0) -> int:
    """Train or resume a run in new processes, and return its exit code."""
    ranks, values = TRIALS[trial][1], run_values(trial, section, run_dir)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]

    def rank(number: int) -> int:
        os.environ[STOP_VARIABLE] = str(stop_at)
        if ranks > 1:  # as torchrun does
            place = {"RANK": number, "LOCAL_RANK": number, "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
            os.environ.update({key: str(value) for key, value in place.items()})
            os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
        with rank_process() as stop:
            return run_rank(resolve_config(values), stop, progress="none")

    return in_forks(run_dir.parent, *(partial(rank, number) for number in range(ranks)))


def compare(trial: str, section: dict[str, Any], folder: Path, reference: Path) -> int:
    """Write the distance between the resumed run and the plain loop to `compared.json`."""
    warnings.simplefilter("ignore")
    _, ranks, device = TRIALS[trial]
    saved = [torch.load(reference / f"batches-{rank}.pt") for rank in range(ranks)]
    steps = [[(x.to(device), y.to(device)) for x, y in step] for step in zip(*(rank[1] for rank in saved), strict=True)]
    template = load_finished_run(reference, plain=False).model.train()
    template.load_state_dict(saved[0][0])

    def loop(noise: float) -> torch.Tensor:
        return plain_loop.train(copy.deepcopy(template).to(device), section, steps, noise)

    plain, found = loop(0.0), {}
    if not plain.isfinite().all():
        raise ValueError("the weights are not finite")
    if has_finished(folder / "resumed"):
        weights = load_finished_run(folder / "resumed", plain=False).model.parameters()
        distance = (torch.cat([weight.detach().flatten() for weight in weights]) - plain).abs().max().item()
        rounding = max((loop(noise) - plain).abs().max().item() for noise in (1e-7, -2e-7)) if distance else 0.0
        with h5py.File(folder / "resumed" / "record.h5") as record:
            test_loss = round(float(record["epochs/test_loss"][-1]), 4)
        found = {"distance": distance, "rounding": rounding, "test_loss": test_loss}
    (folder / "compared.json").write_text(json.dumps(found))
    return 0


def resumes_exactly(trial: str, section: dict[str, Any], folder: Path) -> bool:
    """Return whether an uninterrupted run ends with the weights and statistics of the resumed one."""

    def differs() -> int:
        whole, resumed = (load_finished_run(folder / name, plain=False).model for name in ("whole", "resumed"))
        return not all(map(torch.equal, whole.state_dict().values(), resumed.state_dict().values(), strict=True))

    return not train(trial, section, folder / "whole") and not in_forks(folder, differs)


def try_optimizer(trial: str, reference: Path, name: str) -> dict[str, Any]:
    """Return an optimizer's row. `reference` is a run with the same first weights and batches."""
    folder, section = Path(tempfile.mkdtemp(dir=reference.parent)), catalog.section_of(name)
    code = train(trial, section, folder / "resumed", STOP_AT)
    if code == EXIT_STOPPED:
        code = train(trial, section, folder / "resumed")
    lines = dict.fromkeys((folder / "log").read_text().splitlines())
    said = " ".join(line for line in lines if "optimizer.name" in line or code).replace(str(folder), "")
    row = {"optimizer": name, "message": said[-500:]}
    if in_forks(folder, partial(compare, trial, section, folder, reference)):
        error = (folder / "log").read_text().strip().splitlines()[-1]
        return row | {"result": "no plain loop", "message": f"The run exits with {code}. The loop: {error[:200]}"}
    if code:
        return row | {"result": "refused" if code == 2 else "fails"}
    row |= json.loads((folder / "compared.json").read_text())
    # The loop is not interrupted, so its bits say as much as those of an uninterrupted run.
    row["resumes"] = not row["distance"] or resumes_exactly(trial, section, folder)
    is_near = row["distance"] <= ROUNDING_FACTOR * row["rounding"]
    row["result"] = "identical" if not row["distance"] else "within rounding" if is_near else "differs"
    return row | {key: f"{row[key]:.1e}" for key in ("distance", "rounding")}


def main() -> None:
    """Run a trial, and print how many optimizers have each result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trial", choices=TRIALS)
    parser.add_argument("--only", nargs="+", default=[], help="optimizers, as module:Class")
    parser.add_argument("--packages", nargs="+", default=catalog.PACKAGES)
    parser.add_argument("--jobs", type=int, default=2, help="optimizers that are tried at once")
    parser.add_argument("--results", type=Path, default=HERE / "results")
    arguments = parser.parse_args()
    names = catalog.optimizer_names(tuple(arguments.packages))
    names = arguments.only or (names if arguments.trial == "mlp" else catalog.TWENTY)
    table = ResumableCsv(arguments.results / f"{arguments.trial}.csv", COLUMNS, ["optimizer"])
    with tempfile.TemporaryDirectory() as temporary:
        warm_up(arguments.trial, Path(temporary) / "warm")
        reference = Path(temporary) / "reference"
        if train(arguments.trial, {"name": "sgd"}, reference):
            sys.exit((Path(temporary) / "log").read_text())
        trying = partial(try_optimizer, arguments.trial, reference)
        with ProcessPoolExecutor(arguments.jobs, get_context("fork")) as workers:
            for future in as_completed([workers.submit(trying, name) for name in names if not table.has(name)]):
                row = future.result()
                table.append(row)
                print(*row.values(), sep="  ", flush=True)
    for (result, resumes), count in sorted(Counter((row["result"], row["resumes"]) for row in table).items()):
        print(f"{count:4} {result}{f', resumes exactly: {resumes}' if resumes else ''}")


if __name__ == "__main__":
    main()
