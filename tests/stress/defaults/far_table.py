"""The tables of the screen at the far ends, from what ``run.py`` wrote.

python tests/stress/defaults/far_table.py [--results DIR] [--out DIR]
"""

from pathlib import Path
from typing import Final

import pandas as pd
from far_cases import ROWS, TASKS

from structlearn.analysis.experiment import parse_figure_folders, publish_results

HERE = Path(__file__).parent
NEAR: Final = 5.0
"""Points that a default may end behind a plain form without a warning."""


def read(results: Path, task: str) -> pd.DataFrame:
    """Return each row's mean `score` in points, and its first seed's warnings. A refused row has no score."""
    runs = pd.read_csv(results / f"far-{task}.csv", dtype={"warnings": str}).sort_values("seed")
    runs = runs.assign(score=100 * runs.test_accuracy.fillna(runs.test_r2), warnings=runs.warnings.fillna(""))
    return runs.groupby("name").agg(score=("score", "mean"), warnings=("warnings", "first"))


def scores(by_task: dict[str, pd.DataFrame]) -> pd.DataFrame:
    """Return a row for each method, and a column for each task."""
    columns = {
        task: ["refused" if pd.isna(score) else f"{score:.1f}" for score in rows.score[list(ROWS)]]
        for task, rows in by_task.items()
    }
    return pd.DataFrame({"method": list(ROWS), **columns})


def shortfalls(by_task: dict[str, pd.DataFrame]) -> pd.DataFrame:
    """Return the defaults that end more than NEAR behind their optimizer alone or their published form."""
    found = []
    for task, rows in by_task.items():
        for name, row in ROWS.items():
            for plain in filter(None, (row.alone, row.published)):
                behind = rows.score[plain] - rows.score[name]
                if behind > NEAR:
                    warnings = [text.partition(";")[0] for text in rows.warnings[name].split(" | ")]
                    found.append((task, name, plain, f"{behind:.1f}", ". ".join(warnings) or "none"))
    return pd.DataFrame(found, columns=["task", "method", "plain form", "points behind", "warnings"])


def main() -> None:
    results, out = parse_figure_folders(__doc__, HERE)
    by_task = {task: read(results, task) for task in TASKS}
    publish_results({"far_scores": scores(by_task), "far_shortfalls": shortfalls(by_task)}, {}, out)


if __name__ == "__main__":
    main()
