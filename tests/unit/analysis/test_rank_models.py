"""The consensus distance, the scores of the ranks' own models, and the report's traffic, from planted records."""

import re

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper
from structlearn.analysis.html_report.curve_sections import consensus_sections, curve_sections
from structlearn.analysis.html_report.page_content import template_context
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.curve_figure import build_figure
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.report import _write_tables
from structlearn.analysis.report_options import OptionError

STEPS = np.array([20, 40, 60, 80])
SCORES = ["test_accuracy_rank_mean", "test_accuracy_rank_worst", "test_loss_rank_worst"]


@pytest.fixture(scope="module")
def write(write_run, config_of, columns_of):
    def run(folder, exchange, errors=(), accuracies=(), *, world=4, groups=None, **config):
        """Write a run of 80 steps, whose best epoch is the first, and which sends 4 MB in each of its two epochs."""
        columns = columns_of(2, 0, 0.4, world)
        columns["epochs"] |= {
            "valid_loss": [0.1, 0.2], "valid_accuracy": [0.9, 0.8], "test_accuracy": [0.9, 0.7],
            "test_loss": [0.1, 0.3], "network_bytes": [4e6, 8e6],
        }  # fmt: skip
        if len(errors):
            columns["consensus"] = {"step": STEPS, "error": errors}
        if len(accuracies):
            own = np.array(accuracies)
            scores = {"valid_loss": 1 - own, "valid_accuracy": own, "test_loss": 1 - own, "test_accuracy": own}
            columns["ranks"] = {"rank": np.arange(world), **scores}
        values = config_of(exchange=exchange, **config)
        return write_run(folder, world=world, config=values, columns=columns | (groups or {}))

    return run


@pytest.fixture(scope="module")
def study(tmp_path_factory, write):
    folder = tmp_path_factory.mktemp("study")
    for seed in (0, 1):
        errors, every = (1 + 2 * seed) * STEPS, {"seed": seed, "record__consensus_every": 20 + seed}
        write(folder / f"sync{seed}", {"name": "sync"}, **every)
        write(folder / f"ring{seed}", {"name": "my:Ring"}, errors, [0.2, 0.4, 0.6, 0.8], **every)
        write(folder / f"same{seed}", {"name": "my:Replicated"}, **every)
        gossip = {"name": "gossip", "consensus_every": 5 + seed}
        write(folder / f"gossip{seed}", gossip, 10 * errors, [0.5, 0.5, 0.5, 0.1 + 0.2 * seed], seed=seed)
    return load(folder)


def line(frame: pd.DataFrame, word: str) -> pd.DataFrame:
    return frame[frame["setting"].str.contains(word)]


def test_the_curve_is_the_mean_over_ranks_and_seeds(study):
    points = paper.curves(study, curve="consensus")
    assert points["setting"].nunique() == 2
    ring = line(points, "Ring")
    assert ring["step"].tolist() == STEPS.tolist()
    assert ring["mean"].tolist() == pytest.approx(2 * STEPS / 4)
    assert set(ring["seeds"]) == {2}


def test_no_interval_enters_a_label_or_parts_seeds(study):
    comparison = load_comparison(study)
    assert comparison.seeds.tolist() == [2, 2, 2, 2]
    assert not re.search(r"consensus|every", " ".join(comparison.rows))


@pytest.mark.parametrize("key", ["record.consensus_every=20", "exchange.consensus_every=5"])
def test_an_interval_can_still_select_runs(study, key):
    assert set(load_comparison(study, only=key).runs["seed"]) == {0}


def test_a_cost_is_interpolated_by_step(study):
    points = paper.curves(study, curve="consensus", x="network_bytes")
    assert line(points, "Ring")["network_bytes"].tolist() == [2e6, 4e6, 6e6, 8e6]


def test_the_caption_names_the_zeros_that_the_logarithmic_axis_omits(study):
    comparison = load_comparison(study)
    built, scores = (build_figure(comparison, curve, None) for curve in ("consensus", "test_accuracy"))
    (axes,) = built.figure.axes
    assert axes.get_yscale() == "log"
    (zeros,) = re.findall(r"It is zero for (.*?), which the logarithmic axis cannot show", built.caption)
    assert {row for row in comparison.rows if row in zeros} == set(comparison.rows) - set(built.numbers["setting"])
    assert "did not record" not in built.caption
    colors = {drawn.get_label(): drawn.get_color() for drawn in scores.figure.axes[0].lines}
    assert [drawn.get_color() for drawn in axes.lines] == [colors[drawn.get_label()] for drawn in axes.lines]


def test_the_report_draws_the_same_points_in_the_colors_of_its_curves(study):
    data = ReportData.of(load_comparison(study))
    (section,), (curves,) = (list(build(data, data.tasks[0])) for build in (consensus_sections, curve_sections))
    assert section.numbers["mean"].tolist() == paper.curves(study, curve="consensus")["mean"].tolist()
    assert "It is zero for" in section.caption
    figure = section.draw()
    colors = {drawn.get_label(): drawn.get_color() for drawn in curves.draw().axes[0].lines}
    assert {drawn.get_label(): drawn.get_color() for drawn in figure.axes[0].lines}.items() < colors.items()
    assert len(figure.legends[0].get_texts()) == 2


def test_servers_and_shards_are_no_models(tmp_path, write):
    write(tmp_path / "a", {"name": "downpour", "master": "own"}, STEPS, [np.nan, 0.2, 0.3, 0.7])
    write(tmp_path / "b", {"name": "persyn"}, STEPS, [0.2, 0.2, 0.4, 0.4], compute__shard=2)
    points = paper.curves(tmp_path, curve="consensus")
    assert points.loc[points["step"] == 60, "mean"].tolist() == [20, 30]
    assert build_table(load_comparison(tmp_path), SCORES[0]).numbers["mean"].tolist() == pytest.approx([0.4, 0.3])


def test_runs_without_a_distance_are_not_called_zero(tmp_path, write):
    write(tmp_path / "a", {"name": "gossip"}, STEPS, [0.5] * 4)
    write(tmp_path / "b", {"name": "my:Unmeasured"}, (), [0.5] * 4)
    resized = {"resized": {"step": [40], "ranks_before": [2], "ranks": [4]}}
    write(tmp_path / "c", {"name": "persyn"}, STEPS, [0.5] * 4, groups=resized)
    built = build_figure(load_comparison(tmp_path), "consensus", None)
    assert set(built.numbers["setting"]) == {"gossip"}
    assert "zero" not in built.caption
    assert "is not drawn, because the number of ranks changed" in built.caption
    assert "did not record this value" in built.caption


def test_what_the_runs_lack_is_refused_with_its_need(tmp_path, write):
    write(tmp_path / "a", {"name": "sync"}, world=1)
    with pytest.raises(OptionError, match=r"nothing to draw; it needs .*record\.consensus_every"):
        paper.curves(tmp_path, curve="consensus")
    with pytest.raises(OptionError, match="several ranks"):
        paper.table(tmp_path, score=SCORES[0])


def test_the_table_has_the_mean_and_the_worst_of_the_ranks_last_models(study):
    table = build_table(load_comparison(study, answer="best"), ["test_accuracy", *SCORES])
    assert line(table.numbers, "Ring")["mean"].tolist() == pytest.approx([0.9, 0.5, 0.2, 0.8])
    assert line(table.numbers, "(?i)gossip")["mean"].tolist() == pytest.approx([0.9, 0.425, 0.2, 0.8])
    assert line(table.numbers, "Replicated|sync|reduce")["mean"].tolist() == pytest.approx(
        np.repeat([0.9, 0.7, 0.7, 0.3], 2)
    )
    assert "Worst rank's test acc. (%)" in table.as_text()
    assert table.caption.count("its own model after the last step") == 1
    assert "The other scores are those of the epoch that validation has selected." in table.caption
    assert "other scores" not in build_table(load_comparison(study, answer="last"), ["test_accuracy", *SCORES]).caption


def test_a_rank_without_a_score_leaves_its_run_without_one(tmp_path, write):
    write(tmp_path / "a", {"name": "gossip"}, STEPS, [0.5, 0.5, 0.5, np.nan])
    write(tmp_path / "b", {"name": "persyn"}, STEPS, [0.5] * 4)
    assert build_table(load_comparison(tmp_path), SCORES[1]).numbers["mean"].isna().tolist() == [True, False]


def test_the_page_shows_network_bytes_with_labels(study):
    comparison = load_comparison(study)
    context = template_context(comparison.records, comparison.names)
    sums, ranks = (
        pd.DataFrame([[cell.text for cell in row] for row in table.rows], columns=[head.text for head in table.heads])
        for table in (context["sums"], context["exchange"])
    )
    assert {float(text.removesuffix("MB")) for text in sums["network traffic"]} == {8}
    assert set(sums["setting"]) == set(ranks["setting"]) == set(comparison.runs["group"])
    assert "data sent" not in {*sums, *ranks}


def test_the_written_tables_of_traffic_have_labels_and_only_their_csv_has_bytes_sent(study, tmp_path):
    comparison = load_comparison(study)
    _write_tables(ReportData.of(comparison), comparison.records, tmp_path, only_scripts=False)
    for name in ("exchange", "exchange_sums"):
        headings = (tmp_path / f"{name}.md").read_text().splitlines()[0]
        assert "setting" in headings
        assert "data sent" not in headings
        assert "bytes_sent" in pd.read_csv(tmp_path / f"{name}.csv")


def test_null_selects_and_labels_the_partition_without_an_alpha(tmp_path, write):
    write(tmp_path / "a", {"name": "sync"}, data__partition={"name": "random"})
    write(tmp_path / "b", {"name": "sync"}, data__partition={"name": "dirichlet", "alpha": 0.1})
    table = paper.table(tmp_path, columns="data.partition.alpha", label="data.partition.alpha:null=equal labels")
    assert "equal labels" in table
    assert "alpha 0.1" in table
    assert load_comparison(tmp_path, only="data.partition.alpha=null").runs["run"].tolist() == ["a"]
