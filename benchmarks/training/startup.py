"""From the command to the first step on digits, and to the end of ten epochs, over ``import torch``.

Our first step is the line of the first epoch, less the seconds that the record gives for this epoch.

Beside it the same network and data in a plain script, with DDP under torchrun, and with Lightning where it is
installed. These read the digits as quickly as we do, and neither evaluate nor write a checkpoint.
"""

import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import h5py

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table

COMMON = """
import importlib.util, os, numpy, torch
from torch import nn
folder = os.path.dirname(importlib.util.find_spec("sklearn").origin)
rows = torch.from_numpy(numpy.loadtxt(folder + "/datasets/data/digits.csv.gz", delimiter=","))[:1280]
batches = list(zip((rows[:, :-1].float() / 16).split(32), rows[:, -1].long().split(32)))
net = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))
optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9, fused=True)
"""
DDP = """
torch.distributed.init_process_group("gloo")
net, batches = nn.parallel.DistributedDataParallel(net), batches[torch.distributed.get_rank() :: 2]
"""
LOOP = """
print("epoch", flush=True)
for epoch in range(10):
    for inputs, targets in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(inputs), targets).backward()
        optimizer.step()
if torch.distributed.is_initialized():
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()
    os._exit(0)  # with the usual end, torchrun fails now and then
"""
LIGHTNING = """
import pytorch_lightning as pl
class Module(pl.LightningModule):
    def training_step(self, batch): return nn.functional.cross_entropy(net(batch[0]), batch[1])
    def configure_optimizers(self): return optimizer
    def on_train_epoch_start(self): print("epoch", flush=True)
quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
pl.Trainer(max_epochs=10, **quiet).fit(Module(), torch.utils.data.DataLoader(batches, batch_size=None))
"""
TRAIN = [
    "-m",
    "structlearn.jobs",
    "train",
    "--optimizer.name=sgd",
    "--epochs",
    "10",
    "--progress",
    "plain",
    "--run_dir",
]


def timed(words: list[str], folder: Path, wholes: list[float]) -> float:
    """Seconds until Python with these words begins to train; those until its end are added to `wholes`."""
    env, cwd = os.environ | {"OMP_NUM_THREADS": "1"}, tempfile.mkdtemp(dir=folder)
    began = time.perf_counter()
    with subprocess.Popen(
        [sys.executable, *words], cwd=cwd, env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as child:
        times = [time.perf_counter() - began for line in child.stdout or () if "epoch" in line]
    wholes.append(time.perf_counter() - began)
    if child.returncode:
        raise subprocess.CalledProcessError(child.returncode, words)
    if not (record := Path(cwd, "run", "record.h5")).exists():
        return times[0]
    with h5py.File(record) as file:
        return times[0] - float(file["epochs/seconds"][0])


def main() -> None:
    """Measure, and print the table."""
    rounds = make_parser(__doc__, rounds=7).parse_args().rounds
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "ddp.py").write_text(COMMON + DDP + LOOP)
        torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
        sides = {
            "import torch": ["-c", "import torch; print('epoch', flush=True)"],
            "structlearn, one rank": [*TRAIN, "run"],
            "structlearn, two ranks": [*TRAIN, "run", "--ranks", "2"],
            "structlearn, a run that is done": [*TRAIN, str(folder / "done"), "--ranks", "2"],
            "a plain script": ["-c", COMMON + LOOP],
            "torchrun, DDP, two ranks": [*torchrun, str(folder / "ddp.py")],
        } | ({"Lightning": ["-c", COMMON + LIGHTNING]} if find_spec("pytorch_lightning") else {})
        for words in sides.values():  # fills the caches, and makes the run that is done
            timed(words, folder, [])
        whole: dict[str, list[float]] = {side: [] for side in sides}
        first = interleave({side: partial(timed, words, folder, whole[side]) for side, words in sides.items()}, rounds)
    lines = ["| | first step, s | over import torch | whole command, s |", "|---|---|---|---|"]
    lines += [
        f"| {side} | {format_median(first[side])} | {format_ratio(first[side], first['import torch'])} | "
        f"{format_median(whole[side])} |"
        for side in sides
    ]
    publish_table("startup", "From the command to the first step", lines)


if __name__ == "__main__":
    main()
