"""The script of the ImageNet example, on the records of its sweep."""

import runpy
from pathlib import Path

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "experiments" / "methods" / "imagenet" / "results"


def test_the_script_makes_the_published_scores(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", ["analyze.py", str(RESULTS / "records.h5"), "--out", str(tmp_path)])
    runpy.run_path(str(ROOT / "examples" / "imagenet" / "analyze.py"), run_name="__main__")  # noqa: TID251
    made = (
        (tmp_path / "accuracy.md")
        .read_text()
        .replace("local SGD", "local SGD, tau 8")
        .replace("gossip", "GoSGD, rho 1/8")
    )
    without_minutes = {row.rsplit(" | ", 1)[0] + " |" for row in made.splitlines()[2:]}
    assert len(without_minutes) == 15
    assert without_minutes <= set((RESULTS / "accuracy.md").read_text().splitlines())
    assert {"accuracy.tex", "curves.pdf", "curves.png"} <= {path.name for path in tmp_path.iterdir()}
