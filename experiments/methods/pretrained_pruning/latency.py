"""Print the latency of a study's final models beside the uncut ones, on one thread. A run's record has no latency."""

import argparse
import json
import time
from pathlib import Path

import pandas as pd
import torch

import structlearn

BATCH = (8, 3, 64, 64)
ROUNDS = 15


@torch.no_grad()
def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", type=Path, help="the study's run_dir")
    study = parser.parse_args().study
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    variants = {file.parent: json.loads(file.read_text()) for file in sorted(study.glob("*/variant.json"))}
    models = [(each["name"], structlearn.load(run)) for run, each in variants.items() if each["stage"] == "final"]
    images, rows = torch.randn(BATCH), []
    for _ in range(ROUNDS):
        for variant, model in models:
            start = time.process_time()
            model(images)
            rows.append({"variant": variant, "latency": time.process_time() - start})
    medians = pd.DataFrame(rows).groupby("variant").latency.median()
    print((medians / medians["Uncut"]).round(2).to_csv(), end="")


if __name__ == "__main__":
    main()
