"""The table and the figure of this experiment, from its records.

python experiments/reproductions/others/lottery_tickets/figure.py [--results DIR] [--out DIR]
"""

from pathlib import Path

import pandas as pd

from structlearn.analysis.experiment import parse_figure_folders, publish_results
from structlearn.analysis.plots.sparsity_levels import level_figure, over_seeds

HERE = Path(__file__).parent
LINES = {"none": "ticket", "reinitialise": "its mask, new initial weights", "shuffle": "random mask, equal shares"}


def cell(row: pd.Series) -> str:
    """Return the mean accuracy, its range over the seeds, and the mean step."""
    mean, low, high = (100 * row[f"test_accuracy{end}"] for end in ("", "_low", "_high"))
    return f"{mean:.1f} [{low:.1f}, {high:.1f}]; {row.step:,.0f}"


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    rows = pd.read_csv(results / "levels.csv")
    rows["line"] = rows.control.map(LINES)
    means = over_seeds(rows, ["line", "level"], "test_accuracy")
    cells = means.assign(accuracy=means.apply(cell, axis=1))
    table = cells.pivot(index="level", columns="line", values="accuracy")[list(LINES.values())].iloc[::3].fillna("")  # noqa: PD010
    tickets = means[means.line == LINES["none"]].set_index("level")
    table.insert(0, "weights kept, %", (100 * tickets.kept).map("{:.1f}".format))
    table.insert(1, "size", tickets.parameters.map("{:,.0f}".format))
    figure = level_figure(means, "test_accuracy", "LeNet-300-100 on 10,000 images of Fashion-MNIST, five seeds")
    publish_results({"table": table.reset_index().astype(str)}, {"figure": figure}, out)


if __name__ == "__main__":
    main()
