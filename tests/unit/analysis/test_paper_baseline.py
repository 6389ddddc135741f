"""The tables of `paper --baseline`, on straight learning curves whose speed-ups are known."""

import json
import re
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from typer.testing import CliRunner

from structlearn.analysis import load, paper
from structlearn.analysis.first_training import FIRST_TRAINING_COLUMNS
from structlearn.analysis.records.sweep_files import PublishedRow
from structlearn.analysis.report_options import OptionError
from structlearn.jobs.cli import app

SPEEDS = {
    "AdamW": np.array([1, 1.05, 0.95]),
    "Fast": np.array([2, 2.06, 1.93]),
    "Mixed": np.array([1.5, 1.4, 0.8]),
    "Lucky": np.array([2, 0.5, 0.5]),
    "Slow": np.array([0.5, 0.6, 0.3]),
}
DATA = ("digits", "diabetes")
MEAN = "Geometric mean"


def score_of(data, variant, epoch=10):
    """An accuracy that rises, or a loss that falls with the square of the speed, for each seed."""
    return 0.3 + 0.03 * SPEEDS[variant] * epoch if data == "digits" else 5 - 0.1 * SPEEDS[variant] ** 2 * epoch


@pytest.fixture(scope="module")
def study(tmp_path_factory, write_run, config_of, columns_of):
    folder = tmp_path_factory.mktemp("baseline")
    for data in DATA:
        for position, variant in enumerate(SPEEDS):
            for seed, curve in enumerate(score_of(data, variant, np.arange(1, 11)[:, None]).T):
                columns = columns_of(10, seed, 0.4, 2)
                scores = {"accuracy": curve} if data == "digits" else {"accuracy": np.nan * curve, "loss": curve}
                columns["epochs"] |= {f"{part}_{name}": scores[name] for part in ("valid", "test") for name in scores}
                if variant == "Fast":
                    columns["epochs"]["seconds"] *= 4
                    columns["exchange"]["bytes_sent"] *= 3
                config = config_of(seed=seed, data__name=data, optimizer__lr=position + 1)
                file = write_run(folder / f"{data}-{variant}-{seed}", config=config, columns=columns)
                file.with_name("variant.json").write_text(json.dumps({"name": variant, "position": position}))
    return folder


@pytest.fixture(scope="module")
def records(study):
    return load(study)


@pytest.fixture
def compare(tmp_path):
    def run(records, baseline="variant=AdamW", **options):
        paper.table(records, tmp_path / "t.tex", baseline=baseline, **options)
        files = [tmp_path / f"t_{name}.csv" for name in ("differences", "speedup")]
        return [pd.read_csv(file).set_index(["setting", "column"]) for file in files]

    return run


def caption(file) -> str:
    return re.search(r"\\caption\{(.*)\}", file.read_text())[1]


def change(records, prefix, **values):
    runs = records.runs.copy()
    for name, value in values.items():
        runs.loc[runs["run"].str.startswith(prefix), name] = value
    return replace(records, runs=runs)


def geometric(ratios):
    """The geometric mean of a row of seeds for each data set, and its interval."""
    interval = stats.ttest_1samp(np.log(stats.gmean(ratios, axis=0)), 0).confidence_interval()
    return pytest.approx([stats.gmean(ratios, axis=None), *np.exp(interval)])


def test_differences_and_their_aggregate_are_scipys(records, compare) -> None:
    table, _ = compare(records)
    limits = table[["difference", "low", "high"]]
    for row in list(SPEEDS)[1:]:
        pairs = [(score_of(data, row), score_of(data, "AdamW")) for data in DATA]
        for data, (own, baseline) in zip(DATA, pairs, strict=True):
            interval = stats.ttest_rel(own, baseline).confidence_interval()
            assert limits.loc[row, data].tolist() == pytest.approx([np.mean(own - baseline), *interval])
        ratios = [pairs[0][0] / pairs[0][1], pairs[1][1] / pairs[1][0]]
        assert (1 + limits.loc[row, MEAN]).tolist() == geometric(ratios)
    assert table["p_holm"].min() == pytest.approx(12 * table["p"].min())
    assert table.loc[("Fast", "digits"), "significant"]
    assert table.loc[("Slow", "digits"), "high"] < 0
    assert not table.loc[("Slow", "digits"), "significant"]


@pytest.mark.parametrize(("cost", "price"), [("", 1), ("samples", 1), ("seconds", 4), ("bytes", 3)])
def test_speedups_are_the_known_ratios(records, compare, cost, price) -> None:
    _, table = compare(records, x=cost)
    limits = table[["speedup", "low", "high"]]
    for row, divisor in (("Fast", price), ("Mixed", 1)):
        ratios = [(SPEEDS[row] / SPEEDS["AdamW"]) ** power / divisor for power in (1, 2)]
        assert limits.loc[row, "digits"].tolist() == geometric(ratios[:1])
        assert limits.loc[row, "diabetes"].tolist() == geometric(ratios[1:])
        assert limits.loc[row, MEAN].tolist() == geometric(ratios)
    assert limits.loc["AdamW", "speedup"].tolist() == [1, 1, 1]
    assert limits.loc[["Lucky", "Slow"]].isna().all(axis=None)
    assert table.xs("digits", level="column")["never"].tolist() == [0, 0, 1, 2, 3]


@pytest.mark.usefixtures("unrendered")
def test_the_command_adds_two_tables_with_short_captions(study, tmp_path) -> None:
    options = ["--baseline", "variant=AdamW", "--x", "steps", "--label", "variant:AdamW=Adam & co"]
    result = CliRunner().invoke(app, ["paper", str(study), "--out", str(tmp_path), *options])
    assert result.exit_code == 0, result.output
    for name in ("differences", "speedup"):
        text = caption(tmp_path / f"{name}.tex")
        assert r"Adam \& co" in text
        assert len(text.split()) <= 60
    assert "Slow & never & never & never" in (tmp_path / "speedup.tex").read_text()


def test_a_diverged_seed_slows_its_row_and_takes_its_mark(records, compare, tmp_path) -> None:
    diverged = change(records, "digits-Fast-2", failed="diverged", averaged=False)
    differences, speedups = compare(diverged, only=["variant=AdamW,Fast", "data=digits"])
    assert differences["p_holm"].item() < 0.05
    assert not differences["significant"].item()
    assert speedups["speedup"].tolist() == pytest.approx([1, stats.gmean([2, 2.06 / 1.05, 1])])
    assert "One run of Fast is left out because it diverged" in caption(tmp_path / "t_differences.tex")


def test_seeds_that_the_baseline_lacks_are_named(records, compare, tmp_path) -> None:
    differences, speedups = compare(change(records, "digits-AdamW-2", state="running"), only="variant=AdamW,Fast")
    assert differences.loc["Fast", "seeds"].to_dict() == {"digits": 2, "diabetes": 3, MEAN: 2}
    ratios = speedups.loc["Fast", "speedup"]
    assert ratios[MEAN] == pytest.approx(stats.gmean(ratios[list(DATA)]))
    for name in ("differences", "speedup"):
        text = caption(tmp_path / f"t_{name}.tex")
        assert text.count("seeds shared with the baseline") + text.count("paired by seed") == 1
        assert re.search(r"unpaired.*1 \(Fast", (tmp_path / f"t_{name}.tex").read_text())


def test_a_printed_heading_spells_out_validation_and_the_returned_one_stays(records, tmp_path) -> None:
    options = {"only": "data=digits", "score": "valid_accuracy,test_accuracy", "baseline": "variant=AdamW"}
    table = paper.table(records, tmp_path / "t.tex", **options)
    assert "differences: Valid acc. (pp) ↑" in table.columns
    assert "& Validation acc." in (tmp_path / "t_differences.tex").read_text()


def test_a_column_without_the_baseline_is_named(records, compare, tmp_path) -> None:
    for table in compare(change(records, "digits-AdamW", state="running")):
        assert set(table.index.get_level_values("column")) == {"diabetes"}
    assert "digits" in caption(tmp_path / "t_speedup.tex")


def test_one_seed_and_equal_gaps_give_neither_interval_nor_mark(records) -> None:
    options = {"baseline": {"variant": "AdamW"}, "only": ["data=digits", "seed=0"]}
    assert paper.table(records, **options).loc[1, ["differences", "speedup"]].tolist() == ["+30", "2.00"]
    equal = change(change(records, "digits", test_accuracy=0.5), "digits-Fast", test_accuracy=0.75)
    assert paper.table(equal, **options | {"only": "data=digits"})["differences"][1] == "+25"


def test_a_score_of_zero_has_no_geometric_mean(records, compare) -> None:
    differences, _ = compare(change(records, "digits-Slow-0", test_accuracy=0))
    assert differences.xs(MEAN, level="column").index.tolist() == ["Fast", "Mixed", "Lucky"]


def test_of_several_matches_the_best_is_the_baseline(records, compare) -> None:
    for table in compare(records, "variant=AdamW,Mixed", only="data=digits"):
        assert table["baseline"].str.startswith("Mixed").all()
    with pytest.raises(OptionError, match=r"--baseline.*AdamW"):
        compare(records, "variant=Adamm")


def test_the_first_training_is_part_of_the_cost(records, compare) -> None:
    started = change(records, "", **dict.fromkeys(FIRST_TRAINING_COLUMNS.values(), 0.0))
    _, table = compare(change(started, "digits-Fast", first_training_steps=600), only="seed=0")
    assert table.loc[("Fast", "digits"), "speedup"] == pytest.approx(400 / (600 + 200))


@pytest.mark.parametrize(("moved", "is_said"), [("digits-Fast", True), ("digits", False)])
def test_seconds_of_different_devices_in_a_column_are_named(records, compare, tmp_path, moved, is_said) -> None:
    compare(change(records, moved, **{"config.compute.device": "cuda"}), x="seconds", rows="variant")
    assert ("cuda" in (tmp_path / "t_speedup.tex").read_text()) == is_said


@pytest.mark.usefixtures("unrendered")
def test_two_models_of_gpu_are_said_wherever_seconds_are_compared(records, compare, tmp_path) -> None:
    models = np.where(records.sources["run"].str.contains("Fast"), "GPU H100", "GPU A100")
    sources = records.sources.assign(devices=[json.dumps([model]) for model in models])
    mixed = change(replace(records, sources=sources), "digits-AdamW-0", failed="diverged", averaged=False)
    compare(mixed, x="seconds", score="seconds")
    paper.figure(mixed, tmp_path / "f.pdf", x="seconds")
    for name in ("t", "t_speedup", "f"):
        text = caption(tmp_path / f"{name}.tex")
        assert "different devices" in text


def test_published_rows_are_named_and_not_compared(records, compare, tmp_path, caplog) -> None:
    row = PublishedRow(
        variant="SOAP",
        point={"data.name": "digits"},
        scores={"test_accuracy": 0.9},
        spreads={},
        source="A",
        prefix="",
        decimals={},
    )
    published = replace(records, study=replace(records.study, published=[row]))
    for table, expected in zip(compare(records), compare(published), strict=True):
        pd.testing.assert_frame_equal(table, expected)
    assert "SOAP" in caption(tmp_path / "t_speedup.tex")
    assert paper.table(published, baseline="variant=SOAP").equals(paper.table(published))
    assert "variant=SOAP" in caplog.text


def test_an_identical_method_has_a_speedup_of_one_and_a_slower_one_less(records, compare) -> None:
    epochs = records.epochs.copy()
    curves = epochs.loc[epochs["run"].str.startswith("digits-AdamW"), "valid_accuracy"].to_numpy()
    for variant, length in (("Fast", 1), ("Slow", 4)):
        own = epochs["run"].str.startswith(f"digits-{variant}")
        epochs.loc[own, "valid_accuracy"] = curves
        epochs.loc[own, "step"] *= length
    _, table = compare(replace(records, epochs=epochs), only=["data=digits", "variant=AdamW,Fast,Slow"])
    assert table["speedup"].tolist() == pytest.approx([1, 1, 0.25])


def test_runs_that_sent_nothing_are_not_called_unpaired(records, compare, caplog) -> None:
    estimates = records.estimates
    silent = estimates.assign(bytes_sent=estimates["bytes_sent"].mask(estimates["run"].str.contains("Slow"), 0))
    compare(replace(records, estimates=silent), x="bytes_sent")
    assert "without bytes sent to compare: 6" in caplog.text
    assert "unpaired" not in caplog.text
