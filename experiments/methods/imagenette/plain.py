"""The same network in a plain PyTorch script, for as long as a run of ours takes.

    python experiments/methods/imagenette/plain.py --epochs 7

One process on both cores, torch's DataLoader with Pillow, images of 128 pixels from the first epoch on. All else is as
in ``small.yaml``.
"""

import argparse
import csv
import math
import time
from pathlib import Path

import torch
from PIL import Image
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset

from structlearn import models

HERE = Path(__file__).parent
SIDE, BATCH, LR = 128, 128, 0.1
MEAN, STD = torch.tensor([0.485, 0.456, 0.406]).view(3, 1, 1), torch.tensor([0.229, 0.224, 0.225]).view(3, 1, 1)


class Folder(Dataset[tuple[torch.Tensor, int]]):
    """Images of a folder with the classes, cropped at random and mirrored, or cut in the middle."""

    def __init__(self, root: Path, *, train: bool) -> None:
        classes = sorted(path.name for path in root.iterdir())
        self.files = [(path, label) for label, name in enumerate(classes) for path in sorted((root / name).iterdir())]
        self.train = train

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        path, label = self.files[index]
        with Image.open(path) as file:
            picture = file.convert("RGB")
        picture = picture.resize((SIDE, SIDE), Image.Resampling.BILINEAR, self.box(*picture.size))
        if self.train and torch.rand(()) < 0.5:
            picture = picture.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
        values = torch.frombuffer(bytearray(picture.tobytes()), dtype=torch.uint8).view(SIDE, SIDE, 3).permute(2, 0, 1)
        return (values / 255 - MEAN) / STD, label

    def box(self, width: int, height: int) -> tuple[float, float, float, float]:
        """Left, top, right and bottom of the crop."""
        if self.train:
            for _ in range(10):
                area, ratio, across, down = torch.rand(4).tolist()
                pixels, wide = width * height * (0.35 + 0.65 * area), math.exp(math.log(4 / 3) * (2 * ratio - 1))
                w, h = math.sqrt(pixels * wide), math.sqrt(pixels / wide)
                if w <= width and h <= height:
                    left, top = across * (width - w), down * (height - h)
                    return left, top, left + w, top + h
        side = 0.875 * min(width, height)
        left, top = (width - side) / 2, (height - side) / 2
        return left, top, left + side, top + side


def decayed(net: nn.Module) -> list[dict[str, object]]:
    """Parameters with and without weight decay."""
    some = list(net.parameters())
    return [
        {"params": [each for each in some if each.dim() > 1], "weight_decay": 5e-4},
        {"params": [each for each in some if each.dim() == 1], "weight_decay": 0.0},
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, required=True)
    parser.add_argument("--root", type=Path, default=Path("data/imagenette"))
    given = parser.parse_args()
    torch.manual_seed(0)
    net = models.build("resnet18", (3, SIDE, SIDE), 10).to(memory_format=torch.channels_last)
    more = {"num_workers": 1, "persistent_workers": True}
    train = DataLoader(Folder(given.root / "train", train=True), BATCH, shuffle=True, drop_last=True, **more)
    valid = DataLoader(Folder(given.root / "val", train=False), BATCH, **more)
    optimizer = torch.optim.SGD(decayed(net), lr=LR, momentum=0.9, nesterov=True, fused=True)
    rows, start, step = [], time.perf_counter(), 0
    for epoch in range(given.epochs):
        net.train()
        for images, labels in train:
            step += 1
            rate = LR * min(1, step / len(train)) * (1 + math.cos(math.pi * epoch / given.epochs)) / 2
            for group in optimizer.param_groups:
                group["lr"] = rate
            with torch.autocast("cpu", dtype=torch.bfloat16):
                answer = net(images.contiguous(memory_format=torch.channels_last))
            cross_entropy(answer.float(), labels).backward()
            optimizer.step()
            optimizer.zero_grad()
        net.eval()
        right = 0
        with torch.no_grad(), torch.autocast("cpu", dtype=torch.bfloat16):
            for images, labels in valid:
                right += int((net(images.contiguous(memory_format=torch.channels_last)).argmax(1) == labels).sum())
        rows.append(
            {"epoch": epoch + 1, "seconds": time.perf_counter() - start, "accuracy": right / len(valid.dataset)}
        )  # type: ignore[arg-type]
        print(rows[-1], flush=True)
    (HERE / "results").mkdir(exist_ok=True)
    with (HERE / "results" / "plain.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, rows[0])
        writer.writeheader()
        writer.writerows(rows)


if __name__ == "__main__":
    main()
