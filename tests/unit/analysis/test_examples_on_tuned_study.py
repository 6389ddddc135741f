"""No example of an analysis averages a study's trials into a result."""

import json
import re
import runpy
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

ROOT = Path(__file__).parents[3]
TRIALS = {0.01: 0.3, 0.1: 0.99}
FINAL_SCORES = [0.8, 0.82]


@pytest.fixture(scope="module")
def study(tmp_path_factory, write_run, config_of, columns_of) -> Path:
    """SGD with two trials and two final runs. Each run has one value in all its losses and accuracies."""
    folder, plan = tmp_path_factory.mktemp("tuned") / "runs", {}

    def add_run(stage, score, lr, seed) -> str:
        name, columns = f"run{len(plan)}", columns_of(3, seed, 0.4, 1)
        scores = ("train_loss", "valid_loss", "test_loss", "valid_accuracy", "test_accuracy")
        columns["epochs"] |= dict.fromkeys(scores, np.full(3, score)) | {"flops": np.full(3, 13_000)}
        sizes = json.dumps({"train": 8, "valid": 1, "test": 1})
        used = json.dumps({"model.norm": {"value": "none"}})
        config = config_of(seed=seed, optimizer__lr=lr)
        write_run(
            folder / name, world=1, config=config, columns=columns, failed="", split_sizes=sizes, used_values=used
        )
        plan[name] = {"label": name, "variant": {"name": "SGD", "position": 0, "stage": stage}}
        (folder / name / "variant.json").write_text(json.dumps(plan[name]["variant"]))
        return name

    trials = [
        {"values": {"optimizer.lr": lr}, "runs": [add_run("tuning", score, lr, 77)], "score": score, "state": "done"}
        for lr, score in TRIALS.items()
    ]
    final = [add_run("final", score, 0.1, seed) for seed, score in enumerate(FINAL_SCORES)]
    cell = {"variant": "SGD", "label": "SGD", "point": {}, "space": {"optimizer.lr": list(TRIALS)}, "trials": trials}
    cell |= {"objective": "valid_accuracy", "mode": "max", "winner": 1, "decided": True, "final": final, "edges": []}
    (folder / "sweep").mkdir()
    (folder / "sweep" / "runs.json").write_text(json.dumps({"runs": plan}))
    (folder / "sweep" / "tuning.json").write_text(json.dumps({"cells": [cell]}))
    return folder


def run_imagenet_script(source: Path, monkeypatch) -> dict:
    """Return the table and the figure that the script publishes."""
    published = {}
    monkeypatch.setattr(
        "structlearn.analysis.experiment.publish", lambda tables, figures, _: published.update(tables | figures)
    )
    monkeypatch.setattr("sys.argv", ["analyze.py", str(source)])
    runpy.run_path(str(ROOT / "examples" / "imagenet" / "analyze.py"), run_name="__main__")  # noqa: TID251
    return published


def run_page(page: str, replacements: dict[str, str]) -> dict:
    """Run a guide's blocks of Python with some words replaced, and return their variables."""
    text, variables = (ROOT / "docs" / "guides" / page).read_text(encoding="utf-8"), {}
    for old, new in replacements.items():
        text = text.replace(old, new)
    for block in re.findall(r"(?s)```python\n(.*?)```", text):
        exec(block, variables)
    return variables


def test_the_imagenet_script_shows_only_final_runs(study, monkeypatch) -> None:
    published = run_imagenet_script(study, monkeypatch)
    assert published["accuracy"][["seeds", "top-1 (%)"]].to_numpy().tolist() == [[2, "81.0 ± 1.4"]]
    assert published["curves"].axes[0].lines[0].get_ydata() == pytest.approx([81] * 3)


def test_the_imagenet_script_has_no_result_while_there_are_only_trials(study, tmp_path, monkeypatch) -> None:
    trials = shutil.copytree(study, tmp_path / "runs", ignore=shutil.ignore_patterns("run2", "run3"))
    with pytest.raises(SystemExit, match="no run"):
        run_imagenet_script(trials, monkeypatch)


def test_the_imagenet_script_does_not_average_a_plain_search(tmp_path, write_run, config_of, monkeypatch) -> None:
    for lr in TRIALS:
        write_run(tmp_path / str(lr), config=config_of(optimizer__lr=lr, pruning__name="none"))
    with pytest.raises(SystemExit, match="SGD"):
        run_imagenet_script(tmp_path, monkeypatch)


def test_the_guide_on_analysis_shows_only_final_runs(study, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    variables = run_page("analysis.md", {"rates.h5": study.as_posix(), "config.optimizer.lr": "variant"})
    assert variables["table"]["test_accuracy"].tolist() == pytest.approx([0.81])
    assert variables["points"]["mean"].tolist() == pytest.approx([0.81] * 3)


def test_the_guide_on_papers_shows_only_final_runs(study, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    run_page("paper.md", {"runs/study": study.as_posix()})
    losses = pd.read_csv("paper/costs.csv").query("score == 'test_loss'")
    assert losses["mean"].tolist() == pytest.approx([0.81])
