"""The script of the ImageNet example, on the records of its sweep."""

import runpy
from pathlib import Path

import pandas as pd
import pytest

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "experiments" / "methods" / "imagenet" / "results"


def test_the_script_makes_the_published_scores(tmp_path, monkeypatch):
    made = []
    for records in ("records.h5", "auto_record.h5"):
        monkeypatch.setattr("sys.argv", ["analyze.py", str(RESULTS / records), "--out", str(tmp_path)])
        runpy.run_path(str(ROOT / "examples" / "imagenet" / "analyze.py"), run_name="__main__")  # noqa: TID251
        made += list(pd.read_csv(tmp_path / "accuracy.csv", dtype=str)["top-1 (%)"].str.split().str[0].astype(float))
    published = pd.read_csv(RESULTS / "table.csv").query("score == 'test_accuracy'")["mean"].dropna()
    assert sorted(made) == pytest.approx(sorted(100 * published), abs=0.051)
    assert {"accuracy.tex", "curves.pdf", "curves.png"} <= {path.name for path in tmp_path.iterdir()}
