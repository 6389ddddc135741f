"""Scores against a varied key, and the scores that count units."""

import itertools
import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.key_figure import build_key_figure
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.records.sweep_files import PublishedRow, Study
from structlearn.analysis.report_options import OptionError
from tests.support.note_texts import printed


@pytest.fixture(scope="module")
def records(tmp_path_factory, write_run, config_of, columns_of):
    """A variant at two rates and two widths, with a strength that follows the width; and one without a strength."""
    folder, structure = tmp_path_factory.mktemp("against"), []
    settings = [("pruned", lr, width) for lr in (0.1, 0.2) for width in (100, 10)] + [("plain", 0.5, 10)]
    for number, ((variant, lr, width), seed) in enumerate(itertools.product(settings, range(2))):
        name, columns = f"run{number}", columns_of(3, 0, 0.4, 2)
        columns["epochs"]["test_accuracy"] = np.full(3, lr + width / 1000 + 0.02 * seed)
        config = config_of(seed=seed, optimizer__lr=lr, model__widths=[7, width, width])
        if variant == "pruned":
            config["pruning"] = {"name": "norm", "strength": 1 / width}
            structure += [(name, epoch, "b", width - epoch) for epoch in (1, 2, 3)]
            structure += [(name, epoch, "a", 5 + seed) for epoch in (1, 2, 3)]
        write_run(folder / name, config=config, columns=columns)
        (folder / name / "variant.json").write_text(json.dumps({"name": variant, "position": int(variant == "plain")}))
    return replace(load(folder), structure=pd.DataFrame(structure, columns=["run", "epoch", "layer", "width"]))


def draw(records, key):
    comparison = load_comparison(records)
    return build_key_figure(comparison, build_table(comparison, "test_accuracy").numbers, key, None).figure.axes[0]


def test_each_rate_has_its_own_line_of_means_against_the_differing_width(records) -> None:
    lines = [bars.lines[0].get_xydata().round(6).tolist() for bars in draw(records, "model.widths").containers]
    assert lines == [[[10, 12], [100, 21]], [[10, 22], [100, 31]], [[10, 52]]]


def test_a_variant_without_the_key_is_a_horizontal_line(records) -> None:
    axes = draw(records, "pruning.strength")
    assert len(axes.containers) == 2
    assert axes.lines[-1].get_ydata() == pytest.approx([52, 52])


@pytest.mark.parametrize("key", ["variant", "epochs", "no_such_key"])
def test_a_key_without_two_numbers_is_refused(records, key) -> None:
    with pytest.raises(OptionError, match="--against"):
        draw(records, key)


def test_widths_are_those_of_the_selected_epoch_and_the_cost_is_that_of_all(records) -> None:
    comparison = load_comparison(replace(records, runs=records.runs.assign(answer_epoch=2)))
    means = build_table(comparison, "widths,units,unit_epochs").numbers.groupby("score", sort=False)["mean"].min()
    assert list(means.items()) == [("width of b", 8), ("width of a", 5.5), ("units", 13.5), ("unit_epochs", 40.5)]


def test_a_variants_column_has_no_published_value_of_another(records) -> None:
    scores = {"plain": 0.5, "not run": 0.9}
    rows = [PublishedRow(name, {}, {"test_accuracy": score}, {}, {}, "Doe", "") for name, score in scores.items()]
    table = build_table(load_comparison(replace(records, study=Study(published=rows)), columns="variant"), ())
    assert table.numbers[["column", "published"]].dropna().to_numpy().tolist() == [["plain", 0.5]]
    assert "not run" in printed(table.notes)
