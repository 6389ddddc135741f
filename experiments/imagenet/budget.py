"""What a run on images asks of a node: images a second, cores for each GPU, hours.

    python experiments/imagenet/budget.py IMAGES [--config full.yaml] [--gpu 2100] [--images 1281167]

IMAGES is a folder or a packed file with images like those of the run. How many of them a core reads and decodes is
measured here, for each size that the run trains on. How many a GPU trains on at 224 x 224 pixels is given; for other
sizes it goes with the area.
"""

import argparse
import os
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd
import torch

from structlearn.analysis.experiment import publish_results
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.config.sections.data_images import CustomImages, ImageFolders
from structlearn.hpc.data import load_dataset
from structlearn.hpc.data.image_dataset import image_size_at
from structlearn.hpc.data.loading.prefetching_loader import PrefetchingLoader

HERE = Path(__file__).parent
COUNTED, BATCH = 1024, 64


def a_core_reads(images: Path, config: ImageFolders, size: int) -> float:
    """Images a second that one core reads, decodes and changes for a GPU: the median of three."""
    keys = {"size": size, "augment": config.augment, "batch_size": BATCH, "train_size": COUNTED, "validation": 0.0}
    dataset = load_dataset(CustomImages(root=str(images), test=0.0, **keys), 0)
    feed: Any = PrefetchingLoader(dataset, BATCH, torch.device("meta"), seed=0, rank=0, world_size=1, threads=1)
    found = []
    for epoch in range(4):
        start = time.process_time()
        for _ in feed._read_ahead(dataset.train, feed._sample_order(epoch, 0), epoch):  # noqa: SLF001 - what a GPU would get
            pass
        found.append(COUNTED / (time.process_time() - start))
    return sorted(found[1:])[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("images", type=Path)
    parser.add_argument("--config", type=Path, default=HERE / "full.yaml")
    parser.add_argument("--gpu", type=float, default=2100, help="images a second that one GPU trains on at 224 x 224")
    parser.add_argument("--images", type=int, default=1_281_167, dest="count", help="training images")
    given = parser.parse_args()
    values = yaml_io.load_yaml(given.config)
    gpus = values["resources"]["ranks"]
    config = resolve_config({key: value for key, value in values.items() if key not in {"sweep", "resources"}})
    assert isinstance(config.data, ImageFolders)
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    torch.set_num_threads(1)
    rows, hours = [], 0.0
    for size, epochs in sorted(Counter(image_size_at(config.data, epoch) for epoch in range(config.epochs)).items()):
        wanted = gpus * given.gpu * (224 / size) ** 2
        reads = a_core_reads(given.images, replace(config.data, grow=None), size)
        took = epochs * given.count * (1 - config.data.validation) / wanted / 3600
        hours += took
        rows.append(
            {
                "size": size,
                "epochs": epochs,
                f"images/s for {gpus} GPUs": f"{wanted:,.0f}",
                "images/s a core reads": f"{reads:,.0f}",
                "cores a GPU": f"{wanted / gpus / reads:.1f}",
                "hours": f"{took:.2f}",
            }
        )
    publish_results({"budget": pd.DataFrame(rows)}, {}, HERE / "results")
    print(f"{config.epochs} epochs take {hours:.1f} hours of {gpus} GPUs, evaluation aside.")


if __name__ == "__main__":
    main()
