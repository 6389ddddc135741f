"""Images a second from a folder and from a packed file, beside a bare loop and torch's DataLoader.

    python -m benchmarks.training.feeding FOLDER [--images 2000] [--rounds 7]

FOLDER is a data set of images, such as Imagenette. All sides crop at random to 224 x 224 and mirror, from files in the
page cache. They read the images as they are, and again enlarged to 500 x 375, the size of most of ImageNet's.

- **bare**: read, decode, crop and resize, by simplejpeg and OpenCV in as many threads as there are cores; nothing else.
- **read**: the batches that our threads make for a GPU, in 8 bits a value.
- **ours**: the batches that a network on a CPU gets, normalised, in floating point.
- **DataLoader**: the same batches by Pillow and torch, as torchvision's transforms make them, with the best number of
  workers from none to two a core.

Then ten epochs, with the memory of the process after each.
"""

import math
import os
import random
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import simplejpeg
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset

from benchmarks.measure import format_median, format_ratio, interleave, make_parser, publish_table
from structlearn.hpc.config.sections.data_images import CustomImages
from structlearn.hpc.data import build_loader, load_dataset
from structlearn.hpc.images.image_folder import open_folder
from structlearn.hpc.images.packing import Recoding, pack_images

SIDE, BATCH = 224, 64
CLOSE = 5
"""Factor on the rounds of the sides that differ by a few percent."""
MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


def crop(height: int, width: int) -> tuple[int, int, int, int]:
    """A random crop (left, top, right, bottom) as all sides draw it: the first of ten that fits."""
    for _ in range(10):
        area = height * width * random.uniform(0.08, 1)
        wide = math.exp(random.uniform(math.log(3 / 4), math.log(4 / 3)))
        w, h = round(math.sqrt(area * wide)), round(math.sqrt(area / wide))
        if w <= width and h <= height:
            left, top = random.randint(0, width - w), random.randint(0, height - h)
            return left, top, left + w, top + h
    side = min(height, width)
    return 0, 0, side, side


def bare(paths: list[str], threads: int) -> float:
    """Images a second of the plainest loop."""

    def one(path: str) -> None:
        with open(path, "rb") as file:  # noqa: PTH123 - the plainest
            pixels = simplejpeg.decode_jpeg(file.read())
        left, top, right, bottom = crop(*pixels.shape[:2])
        found = cv2.resize(pixels[top:bottom, left:right], (SIDE, SIDE))
        if random.random() < 0.5:
            cv2.flip(found, 1)

    start = time.perf_counter()
    with ThreadPoolExecutor(threads) as pool:
        for _ in pool.map(
            lambda some: [one(path) for path in some], [paths[i : i + 8] for i in range(0, len(paths), 8)]
        ):
            pass
    return len(paths) / (time.perf_counter() - start)


class Pictures(Dataset):  # type: ignore[type-arg]
    """Images as torchvision's transforms give them: RandomResizedCrop, RandomHorizontalFlip, ToTensor, Normalize."""

    def __init__(self, paths: list[str], labels: list[int]) -> None:
        self.paths, self.labels = paths, labels
        self.mean, self.std = torch.tensor(MEAN).view(3, 1, 1), torch.tensor(STD).view(3, 1, 1)

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        with Image.open(self.paths[index]) as file:
            picture = file.convert("RGB")
        box = crop(picture.height, picture.width)
        picture = picture.crop(box).resize((SIDE, SIDE), Image.Resampling.BILINEAR)
        if random.random() < 0.5:
            picture = picture.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
        values = torch.from_numpy(np.array(picture)).permute(2, 0, 1).contiguous().float().div_(255)
        return values.sub_(self.mean).div_(self.std), self.labels[index]


def loader(paths: list[str], workers: int) -> Callable[[], float]:
    """One epoch of torch's DataLoader, whose workers have started before."""
    torch.set_num_threads(1)
    feed = DataLoader(
        Pictures(paths, [0] * len(paths)), BATCH, shuffle=True, drop_last=True, num_workers=workers,
        persistent_workers=workers > 0,
    )  # fmt: skip
    return lambda: _timed(iter(feed))


def _timed(batches: object) -> float:
    start, count = time.perf_counter(), 0
    for inputs, _ in batches:  # type: ignore[attr-defined]
        count += len(inputs)
    return count / (time.perf_counter() - start)


class Ours:
    """Our feed from a folder or a packed file."""

    def __init__(self, root: Path, threads: int) -> None:
        config = CustomImages(root=str(root), batch_size=BATCH, validation=0.0, test=0.0)
        self.feed = build_loader(
            load_dataset(config, 0),
            config,
            torch.device("cpu"),
            seed=0,
            rank=0,
            world_size=1,
            channels_last=True,
            cores=threads,
        )
        self.epoch = 0

    def batches(self) -> float:
        """Images a second that the network gets."""
        self.epoch += 1
        return _timed(self.feed.epoch_batches(self.epoch))


def read(ours: Ours) -> float:
    """Images a second that a device gets, which normalises them itself."""
    ours.epoch += 1
    feed: Any = ours.feed
    to = feed._format  # noqa: SLF001 - what is measured
    feed._format = replace(to, device=torch.device("meta"))  # noqa: SLF001 - a device without values
    start, count = time.perf_counter(), 0
    for batch in feed._read_ahead(feed._parts["train"], feed._sample_order(ours.epoch, 0), ours.epoch):  # noqa: SLF001
        count += len(batch.inputs)
    feed._format = to  # noqa: SLF001
    return count / (time.perf_counter() - start)


def some(folder: Path, out: Path, count: int, *, enlarged: bool) -> None:
    """Make a folder of some images of another, as they are or enlarged to 500 x 375."""
    source = open_folder(folder)
    places = source.listing.parts["train"]
    for place in places[:: max(1, len(places) // count)][:count]:
        path = out / source.listing.classes[source.listing.labels[place]] / f"{place}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        data = source.read(place)
        if enlarged:
            pixels = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_COLOR)
            pixels = cv2.resize(pixels, (500, 375), interpolation=cv2.INTER_CUBIC)
            data = cv2.imencode(".jpg", pixels, [cv2.IMWRITE_JPEG_QUALITY, 95])[1].tobytes()
        path.write_bytes(data)


def compared(root: Path, cores: int, rounds: int) -> tuple[str, Ours]:
    """One row of the table, and our feed from the packed file."""
    paths = sorted(map(str, root.glob("*/*.jpg")))
    packed = root.with_suffix(".h5")
    if not packed.exists():
        pack_images(open_folder(root), packed, Recoding(), on_progress=lambda *_: None, report=print)
    folder, file = Ours(root, cores), Ours(packed, cores)
    theirs = {workers: loader(paths, workers) for workers in range(2 * cores + 1)}
    tried = interleave(theirs, 2)
    best = max(tried, key=lambda workers: tried[workers][-1])
    quick = {"bare": lambda: bare(paths, cores), "read": lambda: read(file), "read, folder": lambda: read(folder)}
    interleave(quick, 1)
    found = interleave(quick, CLOSE * rounds)
    file.batches()
    found |= interleave({"ours": file.batches, "DataLoader": theirs[best]}, rounds)
    size = "500 x 375" if "large" in root.name else "as they are"
    columns = [format_median(found[name]) for name in ("bare", "read, folder", "read", "ours", "DataLoader")]
    pairs = (("read", "read, folder"), ("read", "bare"), ("ours", "DataLoader"))
    ratios = [format_ratio(found[one], found[other]) for one, other in pairs]
    return f"| {size} | {cores} | {' | '.join(columns)} | {' | '.join(ratios)} | {best} |", file


def memory() -> int:
    """Resident memory of this process, in MiB."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20


def main() -> None:
    made = make_parser(__doc__, 7)
    made.add_argument("folder", type=Path)
    made.add_argument("--images", type=int, default=2000)
    given = made.parse_args()
    everything = sorted(os.sched_getaffinity(0))
    lines = [
        f"Up to {given.images:,} images of {given.folder.resolve().name}; {given.rounds} rounds.",
        "",
        "| images | cores | bare | read, folder | read, packed | ours | DataLoader "
        "| packed / folder | read / bare | ours / DataLoader | workers |\n|" + "---|" * 11,
    ]
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as work:
        for name, enlarged in (("small", False), ("large", True)):
            some(given.folder, Path(work) / name, given.images, enlarged=enlarged)
            for cores in sorted({1, len(everything)}):
                os.sched_setaffinity(0, everything[:cores])
                row, file = compared(Path(work) / name, cores, given.rounds)
                lines.append(row)
                print(row, flush=True)
        held = []
        for _ in range(10):
            file.batches()
            held.append(memory())
    lines += ["", f"Memory after each of ten epochs, MiB: {', '.join(map(str, held))}"]
    publish_table("feeding", "Images a second, and their ratios: median [quartiles]", lines)


if __name__ == "__main__":
    main()
