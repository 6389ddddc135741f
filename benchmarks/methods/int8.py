"""Accuracy, size and latency of int8 exports beside float ones: an MLP and a CNN, uncut and pruned.

python -m benchmarks.methods.int8 DATA    # the folder of Fashion-MNIST
"""

import argparse
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

import structlearn
from benchmarks.measure import publish_table
from structlearn.hpc.trained.int8_export import export_int8

MODELS = {
    "MLP": {"name": "mlp", "widths": [512, 256]},
    "CNN": {"name": "cnn", "channels": [16, 32, 64], "hidden": [64]},
}
PRUNING = {"uncut": {}, "25 % of the FLOPs": {"pruning": {"name": "budget", "flops": 0.25}}}
TRAIN_SIZE = 5000
COLUMNS = {"test_accuracy": ".2%", "bytes": ",", "ms": "g", "batch_ms": "g"}


def main(root: str) -> None:
    """Train the four models, export each, and publish a table of float / int8."""
    torch.set_num_threads(1)
    data = {"name": "fashion-mnist", "root": root, "train_size": TRAIN_SIZE, "validation": 0.02, "batch_size": 64}
    rows = ["| model | test accuracy | bytes | ms for one sample | ms for 256 |", "|---|---|---|---|---|"]
    for name, model in MODELS.items():
        for size, pruning in PRUNING.items():
            with TemporaryDirectory() as folder:
                run = {"run_dir": f"{folder}/run", "epochs": 3, "data": data, "model": model, **pruning}
                structlearn.train(
                    run | {"optimizer": {"name": "sgd"}, "evaluation": {"samples": 1000}}, progress="none"
                )
                found = export_int8(Path(folder, "run"), Path(folder, "int8.onnx"))
            cells = [
                " / ".join(format(each[key], form) for each in found.files.values()) for key, form in COLUMNS.items()
            ]
            rows.append(f"| {name}, {size} | {' | '.join(cells)} |")
    publish_table("int8", "Exports to ONNX: float / int8", [f"Timed on {found.device}.", "", *rows])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data")
    main(parser.parse_args().data)
