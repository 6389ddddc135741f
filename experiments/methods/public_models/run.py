"""Train public models to half of their FLOPs, save and reload them, and write what happened."""

import ast
import io
import json
import logging
import math
import random
import subprocess
import sys
import tempfile
import traceback
from contextlib import redirect_stderr, redirect_stdout, suppress
from multiprocessing import get_context
from pathlib import Path
from statistics import mean
from types import ModuleType
from typing import Any, Final
from unittest.mock import Mock

import torch
import yaml
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

import structlearn
from experiments.methods.public_models import tasks
from structlearn.analysis.experiment import make_run_parser
from structlearn.analysis.resumable_csv import ResumableCsv

STEPS: Final = 30
COLUMNS: Final = ["model", "group", "structlearn", "outcome", "steps", "flops", "first_loss", "last_loss", "said"]


def load_definitions(checkout: Path, file: str) -> ModuleType:
    """Run only a file's imports, classes and functions, since some scripts train as they are imported."""
    sys.path.insert(0, str(checkout))
    sys.modules["reformer_pytorch"] = Mock()  # itransformer imports it for another model
    module = ModuleType("public_model")
    module.__file__, module.__package__ = str(checkout / file), ".".join(Path(file).parent.parts)
    sys.modules[module.__name__] = module
    for node in ast.parse((checkout / file).read_text()).body:
        if isinstance(node, ast.Import | ast.ImportFrom | ast.ClassDef | ast.FunctionDef):
            with suppress(ModuleNotFoundError):  # such as torchvision, for the script's data
                exec(compile(ast.Module([node], []), module.__file__, "exec"), vars(module))
    return module


def count_flops(task: tasks.Task, model: nn.Module) -> int:
    """Count one training batch's forward pass, without the fused attention and LSTM that torch's counter misses."""
    unfused = torch.backends.mkldnn.flags(enabled=False, allow_tf32=None)
    with unfused, sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        task.loss(model.train())
    return counter.get_total_flops()


def infer(task: tasks.Task, model: nn.Module) -> object:
    with torch.no_grad(), torch.random.fork_rng():
        torch.manual_seed(1)
        return task.infer(model.eval())


def train_and_check(task: tasks.Task, prune: bool, row: dict[str, Any]) -> str:
    """Return the outcome. The row is filled on the way, so that it shows how far a failed run came."""
    full_flops = count_flops(task, task.create())
    model = task.create()
    methods: list[Any] = [structlearn.methods.budget(flops=0.5)] if prune else []
    if task.large:
        methods.append(torch.optim.SGD(model.parameters(), lr=0.003, momentum=0.9))
    optimizer = structlearn.optimizer(model, *methods, steps=STEPS)
    losses = []
    for step in range(1, STEPS + 1):
        optimizer.zero_grad()
        loss = task.loss(model.train())
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        row["steps"] = step
        if step in (1, STEPS // 4):  # before the cuts, and between them
            print(f"(step {step} is done)", file=sys.stderr)
            infer(task, model)
    row["first_loss"], row["last_loss"] = round(mean(losses[:5]), 3), round(mean(losses[-5:]), 3)
    expected = infer(task, model)
    with tempfile.TemporaryDirectory() as folder:
        torch.save(model.state_dict(), Path(folder, "model.pt"))
        reloaded = structlearn.load_pruned(torch.load(Path(folder, "model.pt"), weights_only=True), task.create())
    torch.testing.assert_close(infer(task, reloaded), expected)
    share = count_flops(task, reloaded) / full_flops
    row["flops"] = round(share, 4)
    if not math.isfinite(sum(losses)) or row["last_loss"] >= row["first_loss"]:
        return "the loss did not fall"
    return "over the budget" if prune and share > 0.5 else "success"


def measure(name: str, checkout: Path, file: str, prune: bool) -> dict[str, Any]:
    """Return a model's measured columns. It needs a process of its own, since modules have the same names."""
    random.seed(0)
    torch.manual_seed(0)
    row: dict[str, Any] = {"steps": 0}
    said = io.StringIO()
    logging.getLogger("structlearn").addHandler(logging.StreamHandler(said))
    logging.getLogger("structlearn").setLevel(logging.INFO)
    try:
        with redirect_stdout(io.StringIO()), redirect_stderr(said):
            row["outcome"] = train_and_check(getattr(tasks, name)(load_definitions(checkout, file)), prune, row)
    except Exception as error:  # noqa: BLE001 - any failure is a result
        traceback.print_exc()
        said.write(str(error))
        row["outcome"] = type(error).__name__
    text = said.getvalue()
    for folder in sorted(filter(None, sys.path), key=len, reverse=True):
        text = text.replace(f"{folder}/", "")
    return {**row, "said": json.dumps(text)}


def current_commit(folder: Path) -> str:
    return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=folder, text=True)[:10]


def main() -> None:
    here = Path(__file__).parent
    parser = make_run_parser(__doc__, here)
    parser.add_argument("--checkouts", type=Path, required=True, help="the folder with the repositories")
    parser.add_argument("--models", nargs="+", help="default: all")
    parser.add_argument("--unpruned", action="store_true", help="check the tasks without `budget`")
    options = parser.parse_args()
    torch.set_num_threads(1)
    structlearn.optimizer(nn.Linear(1, 1))  # the processes share its imports
    rows = ResumableCsv(options.results / ("unpruned.csv" if options.unpruned else "runs.csv"), COLUMNS, ["model"])
    for group, models in yaml.safe_load(options.file.read_text()).items():
        for name, (repository, commit, file) in models.items():
            if rows.has(name) or name not in (options.models or models):
                continue
            checkout = options.checkouts.resolve() / Path(repository).name
            if current_commit(checkout) != commit:
                parser.error(f"check out {commit} in {checkout}")
            with get_context("fork").Pool(1) as pool:
                row = pool.apply_async(measure, (name, checkout, file, not options.unpruned)).get(timeout=900)
            rows.append({"model": name, "group": group, "structlearn": current_commit(here), **row})
            print(name, row, flush=True)


if __name__ == "__main__":
    main()
