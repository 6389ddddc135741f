"""Studies of several sizes and lengths: their layout, their training FLOPs, and speed-ups between finished runs."""

import json
import math
import re
from dataclasses import replace
from itertools import pairwise, product

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper
from structlearn.analysis.compare.needed_length import FinishedRuns
from structlearn.analysis.compare.speedups import SeedSpeedup
from structlearn.analysis.paper.all_files import write_paper
from structlearn.analysis.paper.appendix.section import appendix_text
from structlearn.analysis.paper.baseline.finished_speedups import _Cell
from structlearn.analysis.paper.baseline.tables import compare_with_baseline
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.ladder_figures import build_compute_figure, build_length_figure
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.paper.size_figure import build_size_figure
from structlearn.analysis.paper.tuned_methods import arrange_searches
from structlearn.analysis.records.record_schema import NOTES
from structlearn.analysis.records.sweep_files import Study, Trial, TunedCell
from structlearn.analysis.run_costs import spent
from structlearn.analysis.run_selection import parse_labels
from structlearn.analysis.setting_labels import format_tokens
from structlearn.analysis.what_ran import describe_notes
from structlearn.arguments.exchange_labels import describe_exchange
from structlearn.arguments.tuning_messages import Edge

LENGTHS = (500_000_000, 1_000_000_000, 2_000_000_000, 4_000_000_000)
FACTORS = {"AdamW": (1, 1), "Muon": (1.4, 1.5), "Slow": (0.8, 0.8)}
"""By how much each variant's tokens count, at each seed."""
MUON = math.sqrt(1.4 * 1.5)
CONTEXT = 1000


def loss_of(tokens, width):
    return 2 + 100 / width + 400 * tokens**-0.3


def forward_flops(width):
    return 24.0 * width**2 * CONTEXT


@pytest.fixture(scope="module")
def ladder(tmp_path_factory, write_run, config_of, columns_of):
    """Two keys make a size, each size has its own rates, and Muon has twice the batch."""
    folder = tmp_path_factory.mktemp("ladder")
    for (position, variant), width, tokens, seed in product(enumerate(FACTORS), (256, 512), LENGTHS, (0, 1)):
        batch, seen = 1000 if variant == "Muon" else 500, tokens * np.array([0.1, 0.5, 1])
        steps = seen / CONTEXT / batch
        loss = loss_of(seen * FACTORS[variant][seed], width) + 0.01 * seed
        columns = columns_of(3, 0, 0.4, 1)
        columns["epochs"] |= dict.fromkeys(("test_loss", "test_accuracy"), np.nan * loss)
        columns["epochs"] |= {"step": steps, "tokens": seen, "samples": seen / CONTEXT, "valid_loss": loss}
        columns["epochs"] |= {"valid_accuracy": 1 / loss, "flops": [forward_flops(width)] * 3}
        columns["epochs"]["parameters"] = [12 * width**2] * 3
        config = config_of(
            seed=seed, tokens=tokens, steps=None, epochs=tokens // 10**8, evaluation__every_steps=int(steps[0]),
            model={"name": "llama", "embedding": width, "layers": width // 64}, data__batch_size=batch,
            optimizer__lr=(position + 1) / width,
        )  # fmt: skip
        name = f"{variant}-{width}-{tokens}-{seed}"
        file = write_run(folder / name, config=config, columns=columns, world=1, monitor="valid_loss")
        file.with_name("variant.json").write_text(json.dumps({"name": variant, "position": position}))
    return load(folder)


def edit(records, pattern, **values):
    runs = records.runs.copy()
    for name, value in values.items():
        runs.loc[runs["run"].str.fullmatch(pattern), name] = value
    return replace(records, runs=runs)


def finished_speedups(records, cost="tokens", score=(), **options):
    options = {"only": "model.embedding=256", "baseline": "variant=AdamW"} | options
    comparison = load_comparison(records, against=cost, **options)
    table = compare_with_baseline(comparison, build_table(comparison, score), options["baseline"], length=cost)
    return table.tables["speedup_finished"]


def cell_of(table, row, column):
    return table.numbers.set_index(["setting", "column"]).loc[row, column]


def test_a_ladder_has_a_row_for_each_variant_and_a_column_for_each_size_and_length(ladder, tmp_path) -> None:
    table = paper.table(ladder, tmp_path / "t.tex")
    assert table["Method"].tolist() == list(FACTORS)
    lengths = ("500M", "1B", "2B", "4B")
    assert list(table.columns[1:]) == [f"embedding {size}, {text} tokens" for size in (256, 512) for text in lengths]
    lines = [line for line in (tmp_path / "t.tex").read_text().splitlines() if "&" in line]
    assert [line.count("&") for line in lines] == [5] * 7
    assert [line.count("textbf") for line in lines] == [0, 0, 4, 0, 0, 4, 0]
    assert f"{loss_of(4e9, 512) + 0.005:.3f}" in lines[4].split("&")[-1]


def test_keys_that_follow_from_the_length_are_in_no_label(ladder) -> None:
    comparison = load_comparison(ladder, columns="model.embedding", only="model.embedding=256")
    assert comparison.rows[:2] == ["AdamW, 500M tokens", "AdamW, 1B tokens"]


def test_steps_stay_in_the_rows_unless_speedups_between_finished_runs_are_asked_for(ladder) -> None:
    runs = ladder.runs.assign(**{"config.steps": ladder.runs["config.tokens"] // 10**6}).drop(columns="config.tokens")
    records, only = replace(ladder, runs=runs), ["model.embedding=256", "steps<=1000"]
    for against in ("", "steps"):
        comparison = load_comparison(records, only=only, against=against)
        assert (comparison.rows[:2], len(comparison.tasks)) == (["AdamW, steps 500", "AdamW, steps 1000"], 1)
    assert list(load_comparison(records, only=only, against="tokens").tasks) == ["500 steps", "1000 steps"]
    cell = cell_of(finished_speedups(records, "steps", only=only), "Muon", "500 steps")
    assert cell["speedup"] == pytest.approx(2 * MUON, rel=0.02)


def test_a_key_tokens_of_a_script_is_labeled_like_any_other(ladder) -> None:
    runs = ladder.runs[["config.tokens"]].assign(**{"config.command": "python train.py"})
    assert parse_labels(runs, []).phrase("config.tokens", 16384) == "tokens 16384"


def test_a_speedup_is_the_factor_of_a_power_law_and_is_never_extrapolated(ladder) -> None:
    table = finished_speedups(ladder, only=())
    for size in ("embedding 256", "embedding 512"):
        for length in ("500M", "1B", "2B"):
            cell = cell_of(table, "Muon", f"{size}, {length} tokens")
            assert cell["speedup"] == pytest.approx(MUON, rel=0.001)
            assert cell["high"] / cell["low"] == pytest.approx((1.5 / 1.4) ** 12.706, rel=0.03)  # Student's t
        assert cell_of(table, "Slow", f"{size}, 2B tokens")["speedup"] == pytest.approx(0.8, rel=0.02)
        beyond, before = cell_of(table, "Muon", f"{size}, 4B tokens"), cell_of(table, "Slow", f"{size}, 500M tokens")
        assert beyond[["speedup", "low", "high"]].tolist() == pytest.approx([math.nan, 1, math.nan], nan_ok=True)
        assert before[["speedup", "low", "high"]].tolist() == pytest.approx([math.nan, math.nan, 1], nan_ok=True)
    assert (table.numbers.query("setting == 'AdamW'")["speedup"] == 1).all()
    assert {"> 1.00", "< 1.00"} <= set(table.as_text().to_numpy().flat)


def test_steps_count_a_larger_batch_as_faster_and_the_caption_doubts_that(ladder) -> None:
    by_steps, by_tokens = finished_speedups(ladder, "steps"), finished_speedups(ladder)
    assert cell_of(by_steps, "Muon", "1B tokens")["speedup"] == pytest.approx(2 * MUON, rel=0.02)
    assert "batch" in by_steps.caption
    assert "batch" not in by_tokens.caption


def test_a_score_where_higher_is_better_gives_the_same_speedup(ladder) -> None:
    cell = cell_of(finished_speedups(ladder, score="valid_accuracy"), "Muon", "1B tokens")
    assert (cell["score"], cell["speedup"]) == ("valid_accuracy", pytest.approx(MUON, rel=0.02))


def test_a_failed_seed_of_a_row_counts_against_it_and_one_of_the_baseline_is_no_point(ladder) -> None:
    failed = edit(ladder, "Muon-256-500000000-.|AdamW-256-2000000000-.", failed="diverged", averaged=False)
    table = finished_speedups(edit(failed, "Slow-256-1000000000-0", state="running"))
    assert cell_of(table, "Muon", "500M tokens")[["never", "runs"]].tolist() == [2, 2]
    assert table.as_text()["500M tokens"].tolist().count("failed") == 1
    assert cell_of(table, "Slow", "1B tokens")["runs"] == 1
    assert cell_of(table, "Muon", "2B tokens")["speedup"] == pytest.approx(MUON, rel=0.02)
    assert "left out" in table.caption


@pytest.mark.parametrize(
    ("failed", "meanings"),
    [
        ("", []),
        ("Muon-256-1000000000-.", ["Failed"]),
        ("AdamW-256-500000000-.", ["baseline's row"]),
        ("Muon-256-1000000000-0", ["Parentheses", "half"]),
    ],
)
def test_the_caption_explains_the_marks_that_the_table_has(ladder, failed, meanings) -> None:
    caption = finished_speedups(edit(ladder, failed, failed="diverged", averaged=False)).caption
    assert [
        word for word in ("Failed", "baseline's row", "Parentheses", "half", "no run") if word in caption
    ] == meanings


def test_runs_that_are_left_out_are_listed_once_for_each_reason(ladder) -> None:
    records = edit(ladder, "Muon-256-[12]000000000-.", failed="chance", averaged=False)
    table = build_table(load_comparison(edit(records, "Slow-256-500000000-0", state="running")), ())
    (warning,) = [text for text in table.warnings if "left out" in text]
    assert [warning.count(words) for words in ("left out", "chance", "2 of Muon", "1 of Slow")] == [2, 1, 2, 1]


def test_a_baseline_of_a_single_length_gives_only_bounds(ladder) -> None:
    table = finished_speedups(edit(ladder, "AdamW-256-[524]0+-.", state="running"))
    assert table.numbers.query("setting != 'AdamW'")["speedup"].isna().all()
    assert cell_of(table, "Muon", "500M tokens")["high"] == pytest.approx(2)
    assert cell_of(table, "Muon", "2B tokens")["low"] == pytest.approx(0.5)


def test_a_baseline_that_gets_worse_counts_with_its_least_length_and_is_named(ladder) -> None:
    runs = FinishedRuns([(1, -3.0), (2, -3.1), (4, -2.7), (8, -2.9)])
    assert [runs.length_to(score)[:2] for score in (-3.05, -3.0, -2.9, -2.6)] == [
        (1, "<"), (1, ""), (pytest.approx(2**1.5), ""), (8, ">"),
    ]  # fmt: skip
    table = finished_speedups(edit(ladder, "AdamW-256-4000000000-0", valid_loss=9.0))
    assert "improve" in table.caption or "no better" in table.caption
    assert math.isnan(cell_of(table, "Muon", "2B tokens")["speedup"])


def test_between_two_runs_the_error_is_that_of_a_loss_that_falls_with_the_inverse_of_the_length() -> None:
    needed = FinishedRuns([(1, -1 / 1), (4, -1 / 4)]).length_to(-1 / 2)
    assert needed.length == pytest.approx(4 ** (2 / 3))
    assert needed.length * needed.error == pytest.approx(2)


@pytest.mark.parametrize("against", ["tokens", "tokens.per_parameter"])
def test_tokens_per_parameter_are_lengths_too(ladder, against) -> None:
    runs = ladder.runs.rename(columns={"config.tokens": "config.tokens.per_parameter"})
    runs["config.tokens.per_parameter"] //= 10**8
    comparison = load_comparison(replace(ladder, runs=runs), only="model.embedding=256", against=against)
    assert next(iter(comparison.tasks)) == "5 tokens/param."
    figure = build_length_figure(comparison, build_table(comparison, ()).numbers, against, None)
    assert sorted(set(figure.numbers["x"])) == (list(LENGTHS) if against == "tokens" else [5, 10, 20, 40])


def test_the_best_rate_of_each_length_stands_for_a_method(ladder) -> None:
    runs = ladder.runs[ladder.runs["run"].str.contains("-256-")].copy()
    runs.loc[runs["variant"] == "Slow", "variant"] = "AdamW"
    table = finished_speedups(replace(ladder, runs=runs), rows="variant")
    assert cell_of(table, "Muon", "1B tokens")["speedup"] == pytest.approx(MUON, rel=0.02)


def test_the_figure_against_compute_has_each_cell_at_six_times_parameters_times_tokens(ladder) -> None:
    comparison = load_comparison(ladder)
    scores = dict.fromkeys(comparison.tasks, "valid_loss")
    figure = build_compute_figure(comparison, build_table(comparison, ()).numbers, scores, None)
    expected = [6 * 12 * width**2 * tokens for width in (256, 512) for tokens in LENGTHS]
    assert figure.numbers.query("setting == 'Muon'")["x"].tolist() == pytest.approx(expected)
    assert figure.figure.axes[0].get_xscale() == "log"
    assert "optimizer" in figure.caption


def test_the_labels_of_a_narrow_range_of_compute_do_not_overlap(ladder) -> None:
    comparison = load_comparison(ladder, only=["model.embedding=256", f"tokens={LENGTHS[2]},{LENGTHS[3]}"])
    scores = dict.fromkeys(comparison.tasks, "valid_loss")
    figure = build_compute_figure(comparison, build_table(comparison, ()).numbers, scores, None).figure
    figure.draw_without_rendering()
    low, high = figure.axes[0].get_xlim()
    labels = [label for label in figure.axes[0].get_xticklabels() if low <= label.get_position()[0] <= high]
    boxes = [label.get_window_extent() for label in labels]
    assert len(boxes) >= 2
    assert all(left.x1 < right.x0 for left, right in pairwise(boxes))


def test_a_note_of_all_runs_names_none_of_them() -> None:
    runs = pd.DataFrame({"group": ["AdamW", "Muon"], NOTES: ["shared", "shared\nown"]})
    shared, own = describe_notes(runs)
    assert "AdamW" not in shared
    assert "Muon" in own


def test_notes_that_differ_only_in_their_numbers_are_one() -> None:
    runs = pd.DataFrame({"group": ["A", "A", "B"], NOTES: ["1.5 passes\nown", "3 passes", "12 passes"]})
    shared, own = describe_notes(runs, condense=True)
    assert (shared.startswith("all 3 runs: 1.5 passes"), own) == (True, "A (1 run): own")


def test_compute_follows_the_cuts_of_a_run(tmp_path, write_run, columns_of) -> None:
    columns = columns_of(4, 0, 0.4, 1)
    columns["epochs"] |= {"samples": [10, 20, 40, 50], "flops": [100, 60, 20, 20]}
    records = load(write_run(tmp_path / "run", columns=columns, world=1))
    assert spent(records, "epochs", "compute").tolist() == [3000, 6000, 9600, 10200]
    assert paper.figure(records, x="compute").axes[0].get_xscale() == "log"
    assert build_table(load_comparison(records), "compute").numbers["mean"].tolist() == [10200]


def test_compute_follows_the_counted_tokens_and_not_the_length_of_the_first_samples(
    tmp_path, write_run, columns_of
) -> None:
    columns = columns_of(2, 0, 0.4, 1)
    columns["epochs"] |= {"samples": [10, 20], "tokens": [40, 440], "flops": [100, 100]}
    records = load(write_run(tmp_path / "run", columns=columns, world=1, flops_positions="4"))
    assert spent(records, "epochs", "compute").tolist() == [3000, 33000]


def test_curves_of_runs_with_a_budget_of_tokens_are_drawn_against_tokens(ladder) -> None:
    points = paper.curves(ladder, only=["model.embedding=256", "tokens=1e9"])
    assert points.groupby("setting")["tokens"].max().tolist() == [1e9] * 3


def test_the_size_figure_has_the_asked_score_and_names_the_forward_pass(ladder) -> None:
    comparison = load_comparison(ladder, only="tokens=1e9")
    figure = build_size_figure(comparison, "flops", None, dict.fromkeys(comparison.tasks, "valid_accuracy"))
    (axes,) = figure.figure.axes
    assert "forward pass" in axes.get_xlabel()
    assert "accuracy" in axes.get_ylabel()
    assert figure.numbers["flops"].unique().tolist() == [forward_flops(256), forward_flops(512)]


def test_one_call_writes_the_files_and_a_later_one_removes_the_speedups(ladder, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("structlearn.analysis.paper.latex_floats.render_figure", lambda *_: b"")
    options = {"only": ["model.embedding=256", "tokens<=1e9"], "baseline": ["variant=AdamW"]}
    comparison = load_comparison(ladder, against="tokens", **options)
    _, (tables, *_) = write_paper(comparison, tmp_path, against="tokens", baseline=options["baseline"])
    assert re.findall(r"\w+\.tex", tables) == ["speedup_finished.tex"]
    finished, within = (pd.read_csv(tmp_path / f"{name}.csv") for name in ("speedup_finished", "speedup"))
    assert finished.columns.tolist() == within.columns.tolist()
    write_paper(comparison, tmp_path)
    assert {file.name for file in tmp_path.glob("[cs]*.tex")} == {"compute.tex"}


def test_a_single_length_has_a_column_for_each_size_and_no_finished_speedups(ladder, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("structlearn.analysis.paper.latex_floats.render_figure", lambda *_: b"")
    comparison = load_comparison(ladder, against="tokens", only=["tokens=1e9", "seed=0"], baseline="variant=AdamW")
    written, _ = write_paper(comparison, tmp_path, against="tokens", baseline=["variant=AdamW"])
    assert (comparison.rows, list(comparison.tasks)) == (list(FACTORS), ["embedding 256", "embedding 512"])
    assert {"compute.pdf", "speedup_finished.tex"} & {file.name for file in written} == {"compute.pdf"}


def test_a_search_that_lengths_share_is_one_fact(ladder, tmp_path) -> None:
    cells, edge = [], Edge("list", "optimizer.lr", 1, numbers=[3])
    for width, tokens in product((256, 512), (*LENGTHS, 8 * 10**9)):  # the last length has not begun
        trials = [Trial({"optimizer.lr": lr}, [f"trial-{width}-{lr}"], "done", 3.0) for lr in (0.1, 1)]
        point, final = (
            {"model.embedding": width, "tokens": tokens},
            [f"AdamW-{width}-{tokens}-{seed}" for seed in (0, 1)],
        )
        fields = (
            {"optimizer.lr": [0.1, 1]},
            "valid_loss",
            False,
            trials,
            trials[1],
            True,
            final,
            [edge] * (width == 512),
        )
        cells.append(TunedCell("AdamW", "", point, *fields, proxy={"tokens": 10**8}))
    comparison = load_comparison(replace(ladder, study=Study(cells)), only="variant=AdamW,Muon")
    searches, table = arrange_searches(comparison), build_table(comparison, ())
    assert [(method.row, method.column) for method in searches.methods] == [
        ("AdamW", "embedding 256"), ("AdamW", "embedding 512"), ("Muon", ""),
    ]  # fmt: skip
    appendix = appendix_text(tmp_path / "appendix.tex", comparison, searches, table.notes)
    assert re.findall("Winner of 2 trials with (.*), by", appendix) == ["embedding 256", "embedding 512"]
    assert searches.column_heading == "Size"
    assert (appendix.count("proxy"), appendix.count("proxy with tokens = 100000000")) == (1, 1)
    assert "(edge)" in appendix
    assert "Winners at the edge" not in appendix
    assert [text.partition(":")[0] for text in table.warnings if "edge" in text] == ["AdamW with embedding 512"]
    assert sum("not tuned" in text for text in table.warnings) == 1
    assert "For embedding 512, a tuned value of AdamW" in table.caption


def test_the_losses_of_language_models_have_three_decimals(ladder) -> None:
    runs = ladder.runs.assign(valid_loss=ladder.runs["valid_loss"] * np.where(ladder.runs["config.seed"], 1.2, 1))
    table = paper.table(
        replace(ladder, runs=runs), only=["tokens=1e9", "model.embedding=256"], baseline="variant=AdamW"
    )
    assert re.fullmatch(r"\d\.\d{3} ± 0\.\d{3}", table.iloc[1, 1])
    assert re.match(r"−0\.\d{3} ", table["differences"][1])


@pytest.mark.parametrize("lengths", [(1, 2, 4, 8), (1, 4, 16), (1, 4)])
@pytest.mark.parametrize(("exponent", "noise", "seeds"), [(0.3, 0.0014, 5), (0.7, 0.0002, 3)])
def test_intervals_between_finished_runs_hold_the_truth(lengths, exponent, noise, seeds) -> None:
    generator, held = np.random.default_rng(0), 0
    for _ in range(100):
        cell = _Cell()
        for seed in range(seeds):
            *scores, own = (
                -2.4 - 0.8 * np.array([*lengths, 1.4]) ** -exponent + generator.normal(0, noise, len(lengths) + 1)
            )
            needed = FinishedRuns(list(zip(lengths, scores, strict=True))).length_to(own)
            cell.pairs.append(SeedSpeedup(seed, needed.length, arrived=True))
            cell.errors.append(needed.error)
        _, low, high = cell.estimate
        held += low <= 1.4 <= high
    assert held >= 90


def test_tokens_are_written_as_papers_do() -> None:
    counts = (512, 8192, 20_000, 5e8, 999_900_000, 2.5e9, 1.4e12)
    assert list(map(format_tokens, counts)) == ["512", "8192", "20k", "500M", "1B", "2.5B", "1.4T"]


@pytest.mark.parametrize(
    ("outer", "name"),
    [
        ({"outer_lr": 0.7, "outer_momentum": 0.9}, "DiLoCo"),
        ({"outer_lr": 0.7, "outer_momentum": 0.0}, "local SGD with an outer step"),
        ({"outer_lr": 1.0, "outer_momentum": 0.0}, "local SGD"),
    ],
)
@pytest.mark.parametrize("other", [{"name": "sync"}, {"name": "persyn", "outer_lr": 1.0, "outer_momentum": 0.0}])
def test_only_an_outer_step_with_momentum_is_diloco(tmp_path, write_run, config_of, outer, name, other) -> None:
    exchange = {"name": "persyn", "tau": 10, **outer}
    assert describe_exchange(exchange, 2).startswith(f"{name} every 10 steps")
    for position, options in enumerate((exchange, other | {"tau": 10}, {"name": "gossip"})):
        write_run(tmp_path / str(position), config=config_of(exchange=options))
    names = [row.split(",")[0] for row in load_comparison(tmp_path).rows]
    assert name in names
    assert ("local SGD" in names) == (name == "local SGD" or other["name"] == "persyn")
