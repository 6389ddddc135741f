"""A paper's table and figure, and the names of variants in frames, reports and exports."""

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import exports, load, paper
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError

ODD = "=<b>50% & $x_1$/.."


@pytest.fixture
def study(tmp_path, write_run, config_of, columns_of) -> Path:
    """Two variants at two rates, with three seeds. Validation prefers the rate 0.1, and the test the other."""
    for position, (name, exchange) in enumerate([("Zeta", {"name": "sync"}), (ODD, {"name": "persyn", "tau": 8})]):
        for lr in (0.1, 0.2):
            for seed in range(3):
                columns = columns_of(3, seed, 0.4, position + 1)
                columns["epochs"]["valid_accuracy"] = np.full(3, 1 - lr)
                columns["epochs"]["test_accuracy"] = np.full(3, 0.5 + lr + 0.05 * position + 0.01 * seed)
                folder = tmp_path / "runs" / f"{1 - position}-{lr}-{seed}"
                config = config_of(seed=seed, optimizer__lr=lr, exchange=exchange)
                write_run(folder, world=position + 1, config=config, columns=columns)
                (folder / "variant.json").write_text(json.dumps({"name": name, "position": position}))
    return tmp_path / "runs"


def test_a_row_has_its_best_setting_by_validation_and_says_what_ran(study, tmp_path) -> None:
    cells = paper.table(study, tmp_path / "t.tex", rows="variant")
    assert cells.to_numpy().tolist() == [["Zeta", "1", "61.0 ± 1.0"], [ODD, "2", "66.0 ± 1.0"]]
    tex = (tmp_path / "t.tex").read_text()
    assert r"=\textless{}b\textgreater{}50\% \& \$x\_1\$/.. & 2 & \textbf{66.0\,$\pm$\,1.0} \\" in tex
    assert tex.count("textbf") == 1
    assert "Zeta, lr 0.1 (best of 2)" in tex
    assert "local SGD every 8 steps, uncompressed" in tex
    assert pd.read_csv(tmp_path / "t.csv")["setting"].tolist() == ["Zeta", f"'{ODD}"]


def test_the_values_of_a_key_become_columns(study, tmp_path) -> None:
    assert paper.table(study, columns="lr")["lr 0.2"].tolist() == ["71.0 ± 1.0", "76.0 ± 1.0"]
    paper.table(study, tmp_path / "t.tex", columns="lr", score="test_accuracy,test_loss")
    tex = (tmp_path / "t.tex").read_text()
    assert r"\cmidrule(lr){3-4} \cmidrule(lr){5-6}" in tex
    assert r"\begin{table*}" in tex


def test_data_sets_never_share_a_column(study) -> None:
    records = load(study)
    records.runs.loc[records.runs["config.optimizer.lr"] == 0.2, "config.data.name"] = "mnist"
    assert paper.table(records).columns.tolist() == ["Method", "Ranks", "digits", "MNIST"]


def test_a_variant_that_diverged_keeps_its_row_and_is_named(study, caplog) -> None:
    records = load(study)
    records.runs.loc[records.runs["variant"] == "Zeta", ["failed", "averaged"]] = ["diverged", False]
    assert paper.table(records, only="lr=0.1").iloc[0].tolist() == ["Zeta", "1", "–"]
    assert "Runs left out because they diverged: 3 of Zeta." in caplog.messages
    paper.table(records, rows="variant")
    assert "Runs left out because they diverged: 6 of Zeta." in caplog.messages
    assert "Zeta, lr 0.1 (best of 2)" not in caplog.text


@pytest.mark.parametrize("option", ["score", "rows", "columns", "out"])
def test_an_unknown_choice_is_refused(study, option) -> None:
    with pytest.raises(OptionError, match=f"{option}: .*nonsense"):
        paper.table(study, **{option: "nonsense"})


def test_the_figure_is_a_vector_drawing_of_a_columns_width_without_a_title(study, tmp_path) -> None:
    figure = paper.figure(study, tmp_path / "f.pdf", rows="variant")
    assert figure.get_figwidth() == pytest.approx(8.5 / 2.54)
    assert not figure.texts
    assert not figure.axes[0].get_title("left")
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["Zeta", ODD.replace("$", r"\$")]
    assert b"/Subtype /Image" not in (tmp_path / "f.pdf").read_bytes()


@pytest.mark.parametrize(
    ("second", "points", "note"),
    [
        ([2, 6], [[2, 6.0], [5, 10.5]], "interpolated"),
        ([7, 8], [[1, 1.0], [5, 5.0], [7, 10.0], [8, 18.0]], "one by one"),
    ],
)
def test_seeds_that_log_at_different_points_get_a_curve_and_a_note(study, caplog, second, points, note) -> None:
    runs = ["1-0.1-0"] * 2 + ["1-0.1-1"] * 2
    epochs = pd.DataFrame({"run": runs, "epoch": [1, 5, *second], "valid_loss": [1.0, 5.0, 10.0, 18.0]})
    curves = paper.curves(replace(load(study), epochs=epochs), only=["variant=Zeta", "lr=0.1"])
    assert curves[["epoch", "mean"]].to_numpy().tolist() == points
    assert note in caplog.text
    assert "Runs without values of valid_loss are left out (Zeta)." in caplog.messages


@pytest.mark.usefixtures("unrendered")
def test_the_report_keeps_names_as_text_and_in_order(study, tmp_path) -> None:
    (study / "0-0.1-0" / "warnings.json").write_text(json.dumps({"attempt": ["<i>odd"], "run": []}))
    page = report(study, tmp_path / "out", only="lr=0.1", figure="differences").read_text()
    assert "&lt;b&gt;50% &amp; $x_1$/.. (1 run): &lt;i&gt;odd" in page.partition("</header>")[0]
    assert ODD not in page
    settings = pd.read_csv(tmp_path / "out" / "settings.csv")[["variant", "world_size", "exchange_used"]]
    assert settings.to_numpy().tolist() == [
        ["Zeta", 1, "none"],
        [f"'{ODD}", 2, "local SGD every 8 steps, uncompressed"],
    ]


def test_tensorboard_gets_a_folder_for_each_variant(study, tmp_path) -> None:
    folder = exports.write(load(study), "tensorboard", tmp_path)
    assert {path.name for path in folder.iterdir()} == {"Zeta", "=_b_50% & $x_1$_.."}


def test_a_method_is_named_even_if_its_optimizer_tells_it_apart(tmp_path, write_run, config_of) -> None:
    for optimizer, pruning in (("auto", "none"), ("sgd", "scalp")):
        write_run(tmp_path / pruning, config=config_of(optimizer__name=optimizer, pruning__name=pruning))
    assert paper.table(tmp_path)["Setting"].tolist() == ["auto, no pruning", "SGD, ScaLP"]
    for pruning in ("none", "scalp"):
        (tmp_path / pruning / "variant.json").write_text(json.dumps({"name": "A", "position": 0}))
    assert paper.table(tmp_path)["Method"].tolist() == ["A, auto, no pruning", "A, SGD, ScaLP"]


def test_local_sgd_is_labeled_so_without_a_variant(study) -> None:
    for file in study.glob("*/variant.json"):
        file.unlink()
    assert paper.table(study, only="lr=0.1")["Setting"].tolist() == ["local SGD", "sync"]


@pytest.fixture
def prices(tmp_path, write_run, config_of, columns_of) -> Path:
    """A regression under `auto`, with two variants of two seeds."""
    data = {"name": "tabular", "root": "data/houses.csv", "task": "regression"}
    for position, name in enumerate(["SGD", "Other"]):
        for seed in range(2):
            rmse, columns = 50_000.0 + 2000 * position + 100 * seed, columns_of(3, seed, 0.4, 2)
            for score, value in {"rmse": rmse, "loss": rmse**2, "r2": 0.8, "accuracy": np.nan}.items():
                columns["epochs"] |= {f"{part}_{score}": np.full(3, value) for part in ("valid", "test")}
            config = config_of(seed=seed, data=data, optimizer={"name": "auto", "lr_scale": 1 + position})
            folder = tmp_path / "runs" / f"{name}-{seed}"
            write_run(folder, config=config, columns=columns, metrics=json.dumps({"rmse": "min", "r2": "max"}))
            (folder / "variant.json").write_text(json.dumps({"name": name, "position": position}))
    return tmp_path / "runs"


def test_a_table_names_the_users_data_and_its_optimizers(prices, tmp_path) -> None:
    assert paper.table(prices, tmp_path / "t.tex")["Test RMSE"].tolist() == ["50,050 ± 71", "52,050 ± 71"]
    assert " on houses. " in (tmp_path / "t.tex").read_text()
    assert "trains with auto." in (tmp_path / "t.tex").read_text()
    paper.figure(prices, tmp_path / "f.pdf", label="data:tabular=Sales")
    assert "Validation RMSE of MLP on Sales" in (tmp_path / "f.tex").read_text()


@pytest.mark.parametrize(("attributes", "data_sets"), [({"has_user_root": 1}, 2), ({}, 1)])
def test_two_roots_are_two_data_sets_if_the_record_says_that_they_are_the_users(
    tmp_path, write_run, config_of, attributes, data_sets
) -> None:
    for name in ("birds", "whales"):
        write_run(tmp_path / name, config=config_of(data={"name": "sounds", "root": f"{name}.wav"}), **attributes)
    assert len(load_comparison(tmp_path).tasks) == data_sets


@pytest.mark.usefixtures("unrendered")
def test_the_report_of_a_regression_shows_rmse_and_r2(prices, tmp_path) -> None:
    page = report(prices, tmp_path / "out", figure="differences").read_text()
    assert "SGD (2 seeds), with test RMSE 50,050 ± 71, R² 0.8000" in page
    assert "+2,000" in (tmp_path / "out" / "differences.md").read_text()
    assert (
        "Best validation loss"
        in report(prices, tmp_path / "out", figure="differences", metric="valid_loss").read_text()
    )
    assert "test_loss" in pd.read_csv(tmp_path / "out" / "settings.csv")


@pytest.mark.parametrize("key", ["partition.alpha", "train_size", "options.label_noise"])
def test_a_key_that_changes_the_data_gets_columns_and_is_never_chosen(study, key) -> None:
    records = load(study)
    records.runs[f"config.data.{key}"] = 1000 * records.runs["config.optimizer.lr"]
    cells = paper.table(records, rows="variant", only="variant=Zeta")
    assert cells.iloc[0].tolist()[-2:] == ["61.0 ± 1.0", "71.0 ± 1.0"]


def test_a_row_with_diverged_seeds_counts_the_others_and_is_not_bold(study, tmp_path) -> None:
    records = load(study)
    has_diverged = (records.runs["variant"] == ODD) & (records.runs["config.seed"] > 0)
    records.runs.loc[has_diverged, ["failed", "averaged"]] = ["diverged", False]
    assert paper.table(records, tmp_path / "t.tex", only="lr=0.1").iloc[1, -1] == "65.0 (1 of 3)"
    assert "textbf{65" not in (tmp_path / "t.tex").read_text()


def test_no_setting_is_chosen_by_its_test_score(study) -> None:
    records = load(study)
    records.runs[list(records.runs.filter(regex="^valid_"))] = np.nan
    with pytest.raises(OptionError, match="validation score"):
        paper.table(records, rows="variant")
