"""Make the tables and figures from the results of run.py.

python experiments/reproductions/others/landscapes/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import numpy as np
import pandas as pd

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.landscapes import Landscape, draw, read

PUBLISHED = {
    (True, 20): 7.37,
    (True, 56): 5.89,
    (True, 110): 5.79,
    (False, 20): 8.18,
    (False, 56): 13.31,
    (False, 110): 16.44,
}
"""Test errors in % on CIFAR-10 (Li 2018), by shortcuts and depth."""
RISE = 1.0
"""The rise of the loss that bounds a basin."""


def centre(result: Landscape) -> float:
    return float(result.loss[len(result.loss) // 2, len(result.loss) // 2])


def basin(result: Landscape) -> str:
    """Return the radius of a disc as large as the part of the plane whose loss is within RISE of the centre's."""
    cell = np.diff(result.axes[0])[0] ** 2
    return f"{np.sqrt(cell * (result.loss < centre(result) + RISE).sum() / np.pi):.2f}"


def minima(result: Landscape) -> int:
    """Return the number of inner points that are lower than their eight neighbours."""
    windows = np.lib.stride_tricks.sliding_window_view(np.nan_to_num(result.loss, nan=np.inf), (3, 3))
    return int(((windows > windows[..., 1:2, 1:2]).sum((2, 3)) == 8).sum())


def main() -> None:
    results, out = parse_figure_folders(__doc__, Path(__file__).parent)
    tables, figures = {}, {}

    rows, panels = [], {}
    for run in pd.read_csv(results / "depths.csv").itertuples():
        found, kind = read(results / f"{run.run}.h5"), "with" if run.shortcuts else "without"
        panels[f"{run.depth} layers {kind} shortcuts\ntest error {100 * run.test_error:.1f} %"] = found
        rows.append({
            "shortcuts": kind, "layers": run.depth, "test error, %": f"{100 * run.test_error:.1f}",
            "published, %": PUBLISHED.get((run.shortcuts, run.depth), ""), "loss at the centre": f"{centre(found):.2f}",
            "radius of the basin": basin(found), "local minima": minima(found),
            "highest loss": f"{np.nanmax(found.loss):.1e}",
        })  # fmt: skip
    tables["table-depths"], figures["depths"] = pd.DataFrame(rows), draw(panels, limits=(0.1, 1000))

    rows, lines, planes = [], {}, {}
    for decay, runs in pd.read_csv(results / "batches.csv").groupby("weight_decay"):
        lines[f"weight decay {decay:g}"] = read(results / f"line-decay-{decay:g}.h5")
        for run in runs.itertuples():
            found = planes[f"batch {run.batch_size}, decay {decay:g}"] = read(results / f"{run.run}.h5")
            rows.append({
                "weight decay": f"{decay:g}", "batch": run.batch_size, "test error, %": f"{100 * run.test_error:.1f}",
                "loss at the centre": f"{centre(found):.3f}", "radius of the basin": basin(found),
            })  # fmt: skip
    tables["table-batches"] = pd.DataFrame(rows)
    figures["lines"], figures["batches"] = draw(lines), draw(planes, columns=2, width=5)

    path = read(results / "path.h5")
    errors = 100 * (1 - path.accuracy)
    tables["table-path"] = pd.DataFrame({
        "": ["the worse run", "straight line", "bent path"],
        "highest test loss": [f"{each:.3f}" for each in (path.loss[[0, -1]].max(), *path.loss.max(0))],
        "highest test error, %": [f"{each:.1f}" for each in (errors[[0, -1]].max(), *errors.max(0))],
    })  # fmt: skip
    figures["path"] = draw(path)
    publish_results(tables, figures, out)


if __name__ == "__main__":
    main()
