"""The script of the ImageNet example, on the records of its sweep."""

import runpy
from pathlib import Path

import pytest

pytestmark = pytest.mark.extended

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "experiments" / "methods" / "imagenet" / "results"


def test_the_script_makes_the_published_table(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", ["analyze.py", str(RESULTS / "records.h5"), "--out", str(tmp_path)])
    runpy.run_path(str(ROOT / "examples" / "imagenet" / "analyze.py"), run_name="__main__")  # noqa: TID251
    assert (tmp_path / "accuracy.md").read_bytes() == (RESULTS / "accuracy.md").read_bytes()
    assert {"accuracy.tex", "curves.pdf", "curves.png"} <= {path.name for path in tmp_path.iterdir()}
