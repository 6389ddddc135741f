"""Train the MLP on two gossiping ranks at several budgets, and count the bytes that they send."""

import argparse
import tempfile
from pathlib import Path
from typing import Any, Final

import h5py
import pandas as pd

import structlearn
from structlearn.analysis.experiment import save_measurements

EPOCHS: Final = 8


def traffic(summary: dict[str, Any]) -> tuple[int, int]:
    """Return the messages and the bytes that all ranks have sent."""
    with h5py.File(summary["record"]) as record:
        return int(record["exchange/sent"][:].sum()), int(record["exchange/bytes_sent"][:].sum())


def measure(budget: float, data: Path, folder: Path) -> dict[str, Any]:
    """Train, and then one more epoch, which shows the size of a message at the end."""
    config = {
        "run_dir": str(folder / f"flops-{budget}"),
        "data": {"name": "fashion-mnist", "root": str(data / "fashion-mnist"), "batch_size": 128},
        "model": {"name": "mlp"},
        "optimizer": {"name": "adamw"},
        "exchange": {"name": "gossip", "rho": 0.1},
        "pruning": {"name": "budget", "flops": budget} if budget < 1 else {"name": "none"},
    }
    summary = structlearn.train(config, ranks=2, progress="none", epochs=EPOCHS)
    messages, sent = traffic(summary)
    more_messages, more_sent = traffic(structlearn.train(config, ranks=2, progress="none", epochs=EPOCHS + 1))
    return {
        "FLOPs budget": budget,
        "parameters": summary["parameters"],
        "kB in a message at the end": round((more_sent - sent) / (more_messages - messages) / 1e3),
    }


def main() -> None:
    """Write one row for each budget."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="the folder with the data sets")
    parser.add_argument("--results", type=Path, default=Path(__file__).parent / "results")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        rows = [measure(budget, options.data, Path(folder)) for budget in (1, 0.25, 0.1)]
    save_measurements({"gossip": pd.DataFrame(rows)}, options.results)


if __name__ == "__main__":
    main()
