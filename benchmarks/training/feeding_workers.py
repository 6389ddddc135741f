"""Images a second with a user's own augmentation, beside torch's DataLoader with two workers.

    python -m benchmarks.training.feeding_workers FOLDER [--images 2048] [--rounds 5]

It needs torchvision and timm. FOLDER is a data set of images, such as Imagenette. All sides crop at random to
224 x 224, mirror, and apply timm's RandAugment, from files in the page cache. They give the normalized batches that a
network on a CPU gets. Each round is one epoch, and the workers of all sides have started before.

- **DataLoader**: torchvision's ImageFolder with its transforms, in two persistent workers.
- **Dataset**: the same ImageFolder as a run's data, with `workers: 2` and with the default, one thread.
- **packed**: a packed file with `augment.transform`, in two workers, the default on two cores, and in threads.
- **packed, no transform**: the same file with our own crop and mirroring alone, which threads decode.

The rank's CPU time limits what more cores could give. The start is the time until the first batch.
"""

import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import psutil
import torch
from torch.utils.data import DataLoader

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table
from benchmarks.training.feeding import BATCH, some
from structlearn.hpc.config.sections.data import CustomData, DataConfig
from structlearn.hpc.config.sections.data_images import CustomImages, ImageAugment
from structlearn.hpc.config.user_code import load_user_object
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.images.image_folder import open_folder
from structlearn.hpc.images.packing import Recoding, pack_images
from structlearn.hpc.startup.process_setup import keep_freed_memory

WORKERS = 2
CODE = "benchmarks.training.feeding_code"


class Side:
    """One way of feeding, and what its epochs have cost."""

    def __init__(self, epoch_batches: Callable[[int], Iterable[Any]]) -> None:
        self._epoch_batches, self._epoch = epoch_batches, 0
        self.cpu_ms: dict[str, list[float]] = defaultdict(list)
        others, start = set(psutil.Process().children()), time.perf_counter()
        batches = iter(epoch_batches(0))
        next(batches)
        self.start_s = time.perf_counter() - start
        for _ in batches:
            pass
        self.workers = set(psutil.Process().children()) - others

    def _cpu_seconds(self) -> dict[str, float]:
        return {"rank": time.process_time(), "workers": sum(sum(each.cpu_times()[:2]) for each in self.workers)}

    def __call__(self) -> float:
        """Return the images a second of another epoch."""
        self._epoch += 1
        before, start = self._cpu_seconds(), time.perf_counter()
        images = sum(len(inputs) for inputs, _ in self._epoch_batches(self._epoch))
        seconds = time.perf_counter() - start
        for name, after in self._cpu_seconds().items():
            self.cpu_ms[name].append(1000 * (after - before[name]) / images)
        return images / seconds

    def worker_megabytes(self) -> str:
        """Return the memory that the largest worker shares with no other process."""
        return f"{max(each.memory_full_info().uss for each in self.workers) / 1e6:.0f}" if self.workers else "-"


def build_sides(folder: Path, packed: Path, stack: ExitStack) -> dict[str, Side]:
    """Start all sides. The DataLoader comes first, because it forks."""
    dataset = load_user_object("data.name", f"{CODE}:image_folder")(str(folder))
    loader = DataLoader(
        dataset, BATCH, shuffle=True, drop_last=True, num_workers=WORKERS, persistent_workers=True,
        multiprocessing_context="fork",  # its cheapest start, and the workers are children that `Side` can measure
    )  # fmt: skip
    sides = {"DataLoader": Side(lambda _: loader)}
    keep_freed_memory()  # as a rank does

    keys: dict[str, Any] = {"batch_size": BATCH, "validation": 0.0, "test": 0.0}
    custom: dict[str, Any] = {"name": f"{CODE}:image_folder", "options": {"root": str(folder)}, **keys}
    augment = ImageAugment(transform=f"{CODE}:rand_augment")
    configs: dict[str, DataConfig] = {
        "Dataset, workers": CustomData(workers=WORKERS, **custom),
        "Dataset, one thread": CustomData(**custom),
        "packed, workers": CustomImages(root=str(packed), augment=augment, workers=WORKERS, **keys),
        "packed, threads": CustomImages(root=str(packed), augment=augment, workers=0, **keys),
        "packed, no transform": CustomImages(root=str(packed), **keys),
    }
    for name, config in configs.items():
        ours = build_loader(
            load_dataset(config, 0), config, torch.device("cpu"), seed=0, rank=0, world_size=1, cores=WORKERS
        )
        sides[name] = Side(stack.enter_context(closing(ours)).epoch_batches)
    return sides


def main() -> None:
    parser = make_parser(__doc__, 5)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--images", type=int, default=2048)
    given = parser.parse_args()
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:WORKERS])
    torch.set_num_threads(1)
    lines = [
        f"Up to {given.images:,} images of {given.folder.resolve().name}; {given.rounds} rounds.",
        "",
        "| side | images a second | / DataLoader | rank, CPU ms an image | workers, CPU ms an image | start, s "
        "| MB a worker |\n|" + "---|" * 7,
    ]
    with tempfile.TemporaryDirectory() as work, ExitStack() as stack:
        folder, packed = Path(work) / "images", Path(work) / "images.h5"
        some(given.folder, folder, given.images, enlarged=False)
        pack_images(open_folder(folder), packed, Recoding(), on_progress=lambda *_: None, report=print)
        sides = build_sides(folder, packed, stack)
        speeds = interleave(sides, given.rounds)
        for name, side in sides.items():
            cells = [
                name,
                format_median(speeds[name]),
                format_ratio(speeds[name], speeds["DataLoader"]),
                format_median(side.cpu_ms["rank"], ".3f"),
                format_median(side.cpu_ms["workers"], ".3f") if side.workers else "-",
                f"{side.start_s:.1f}",
                side.worker_megabytes(),
            ]
            lines.append(f"| {' | '.join(cells)} |")
    publish_table("feeding_workers", "Images a second with RandAugment, and CPU time: median [quartiles]", lines)


if __name__ == "__main__":
    main()
