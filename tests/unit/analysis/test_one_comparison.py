"""`paper`, `report` and the functions in Python give the same numbers, on each kind of study in the guides."""

import json
from itertools import product

import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

from structlearn.analysis import paper
from structlearn.arguments.figure_table import OUTPUTS
from structlearn.jobs.cli import app

TABLES = [output for output in OUTPUTS["paper"] if output.kind == "table"]
LLAMAS = [{"model": {"name": "llama", "embedding": size}} for size in (16, 32)]
TOKENS, STEPS, EPOCHS = ([{key: count} for count in (100, 200)] for key in ("tokens", "steps", "epochs"))
SCRIPT = {"command": "python train.py"}
STUDIES = {
    # The points of the grid, what the second variant sets, the recorded lengths and sizes, and the columns.
    "variants": ([{}], {}, None, 1),
    "data sets": ([{"data__name": name} for name in ("digits", "mnist")], {}, None, 2),
    "tuned": ([{}], {}, ([], []), 1),
    "published": ([{}], {}, ([], []), 1),
    "pruning": ([{}], {"pruning": {"name": "scalp"}}, ([], []), 1),
    "exchanges": ([{}], {"exchange__name": "gossip"}, ([], []), 1),
    "older ladder": ([size | length for size, length in product(LLAMAS, TOKENS)], {}, None, 4),
    "ladder": ([size | length for size, length in product(LLAMAS, TOKENS)], {}, (["tokens"], ["model.embedding"]), 4),
    "drawn sizes": ([size | length for size, length in product(LLAMAS, TOKENS)], {}, (["tokens"], []), 2),
    "steps": (STEPS, {}, (["steps"], []), 2),
    "epochs": (EPOCHS, {}, (["epochs"], []), 2),
    "script": ([SCRIPT | {"task": task} for task in "ab"], {}, ([], ["task"]), 2),
    "script's lengths": ([SCRIPT | length for length in TOKENS], {}, (["tokens"], []), 2),
}


@pytest.fixture
def study(request, tmp_path, write_run, config_of, columns_of):
    """Write the records of a kind of study; return their folder and the number of columns."""
    (points, own, ladder, columns), folder, plan = STUDIES[request.param], tmp_path / "runs", {}
    for (position, variant), (number, point), seed in product(enumerate(("Old", "New")), enumerate(points), range(2)):
        name, values = f"{variant}-{number}-{seed}", columns_of(4, 10 * number + seed, 0.3 + 0.3 * position, 1)
        values["epochs"]["parameters"] = np.full(4, 50 if position and "pruning" in own else 100)
        values["epochs"]["step"] *= 1 + number
        config = config_of(seed=seed, optimizer__lr=1 + position, **point | (own if position else {}))
        if "command" in point:
            config = {"seed": seed, "lr": 1 + position, **point}
        write_run(folder / name, config=config, columns=values, world=1)
        plan[name] = {"label": name, "variant": {"name": variant, "position": position, "stage": "final"}}
        (folder / name / "variant.json").write_text(json.dumps(plan[name]["variant"]))
    files = {"runs": {"runs": plan}}
    if ladder:
        files["ladder"] = dict(zip(("length_keys", "size_keys"), ladder, strict=True))
    if request.param == "tuned":
        trial = {"values": {"optimizer.lr": 1}, "runs": [], "score": 0.9, "state": "done"}
        cell = {"variant": "Old", "label": "Old", "point": {}, "trials": [trial], "space": {"optimizer.lr": [1]}}
        cell |= {"objective": "valid_accuracy", "mode": "max", "winner": 0, "decided": True, "edges": []}
        files["tuning"] = {"cells": [cell | {"final": ["Old-0-0", "Old-0-1"]}]}
    if request.param == "published":
        files["published"] = {"rows": [{"variant": "Old", "point": {}, "scores": {"test_accuracy": 0.9}, "source": ""}]}
    (folder / "sweep").mkdir()
    for name, content in files.items():
        (folder / "sweep" / f"{name}.json").write_text(json.dumps(content))
    return folder, columns


@pytest.mark.parametrize("study", STUDIES, indirect=True)
def test_paper_report_and_python_have_the_same_numbers(study, tmp_path, monkeypatch) -> None:
    (folder, columns), out = study, tmp_path / "out"
    monkeypatch.setattr("structlearn.analysis.paper.all_files.OUTPUTS", {"paper": TABLES})
    monkeypatch.setattr("structlearn.analysis.html_report.all_sections.FIGURE_NAMES", ())
    for command in ("paper", "report"):
        options = ["--baseline", "variant=Old", "--x", "steps", "--out", str(out / command)]
        result = CliRunner().invoke(app, [command, str(folder), *options])
        assert result.exit_code == 0, result.output
    paper.table(folder, out / "python" / "t.tex", baseline="variant=Old", x="steps")
    for name, in_report, in_python in (("table", "results", "t"), ("speedup", "speedup", "t_speedup")):
        numbers = (out / "paper" / f"{name}.csv").read_text()
        assert (out / "report" / f"{in_report}.csv").read_text() == numbers
        assert (out / "python" / f"{in_python}.csv").read_text() == numbers
    differences = pd.read_csv(out / "paper" / "differences.csv").query("score != 'gain'")
    assert differences["column"].nunique(dropna=False) == columns
    reported = pd.concat(map(pd.read_csv, sorted((out / "report").glob("differences*.csv"))))
    numbers = ["difference", "low", "high", "p_holm"]
    assert reported[numbers].to_numpy() == pytest.approx(differences[numbers].to_numpy())
