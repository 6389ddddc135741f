"""The counted costs in tables and figures, the estimates for older records, and the table of columns."""

import json
import re
import subprocess
import sys

import h5py
import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import RecordError, load, paper
from structlearn.analysis.exports.history import iter_histories
from structlearn.analysis.paper.appendix.resources import describe_compute, describe_hardware
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.key_figure import build_key_figure
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.records import column_table
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError
from structlearn.analysis.run_costs import find_estimates, spent
from tests.support.note_texts import printed

EPOCHS = np.arange(1.0, 5)
COUNTS = {"samples": 1000, "tokens": 64_000, "network_bytes": 3e6, "train_seconds": 0.5}
"""What the cheaper of two settings has counted in each epoch."""
TEXT = {"data__name": "text", "data__length": 10}


@pytest.fixture(scope="module")
def write(write_run, config_of, columns_of):
    def run(folder, price=0, *, world=2, epochs=None, groups=None, attributes=None, **config):
        """Write a run that reaches 0.2 more in each epoch. Without a `price`, its record counts nothing."""
        columns = columns_of(len(EPOCHS), 0, 0.4, world) | (groups or {})
        columns["epochs"] |= {"valid_accuracy": 0.2 * EPOCHS, "test_accuracy": 0.2 * EPOCHS}
        columns["epochs"] |= {cost: price * count * EPOCHS for cost, count in COUNTS.items() if price} | (epochs or {})
        columns["exchange"]["bytes_sent"] = np.full(world, 1200 // world if world > 1 else 0)
        return write_run(folder, world=world, config=config_of(**config), columns=columns, **(attributes or {}))

    return run


@pytest.fixture(scope="module")
def counted(tmp_path_factory, write):
    folder = tmp_path_factory.mktemp("counted")
    write(folder / "a", 1, optimizer__lr=1, exchange__name="gossip")
    write(folder / "b", 2, optimizer__lr=2)
    return load(folder)


@pytest.fixture(scope="module")
def mixed(tmp_path_factory, write):
    folder = tmp_path_factory.mktemp("mixed")
    write(folder / "new", 1, optimizer__lr=1, **TEXT)
    write(folder / "old", optimizer__lr=2, **TEXT)
    return folder


def caption(file) -> str:
    return re.search(r"\\caption\{(.*)\}", file.read_text())[1]


@pytest.mark.parametrize("cost", COUNTS)
def test_a_counted_cost_is_a_score_an_axis_and_a_speedup_without_a_caveat(counted, tmp_path, caplog, cost) -> None:
    count = COUNTS[cost]
    paper.table(counted, tmp_path / "t.tex", score=cost, x=cost, reach=0.4, baseline="lr=2", rows="lr")
    assert pd.read_csv(tmp_path / "t.csv")["mean"].tolist() == [4 * count, 8 * count, 2 * count, 4 * count]
    assert pd.read_csv(tmp_path / "t_speedup.csv")["speedup"].tolist() == [2, 1]
    assert pd.read_csv(tmp_path / "t_differences.csv")["score"].tolist() == ["test_accuracy"]
    assert paper.curves(counted, x=cost)[cost].tolist() == [*(count * EPOCHS), *(2 * count * EPOCHS)]
    assert not re.search("estimate|twice", caplog.text + caption(tmp_path / "t.tex"))


def test_costs_have_units_and_the_cheapest_is_bold(counted) -> None:
    columns = build_table(load_comparison(counted), list(COUNTS)).columns[1:]
    assert {column.heading: (column.cells[0], column.bold) for column in columns} == {
        "Samples (k)": ("4.00", [0]),
        "Tokens (k)": ("256", [0]),
        "Network traffic (MB)": ("12.0", [0]),
        "Train time (s)": ("2.00", [0]),
    }


def test_the_default_table_has_a_cost_only_for_an_axis_of_bytes(counted) -> None:
    assert paper.table(counted, x="tokens").columns.tolist() == ["Setting", "Test acc. (%)"]
    assert paper.table(counted, x="network_bytes").columns[-1] == "Network traffic (MB)"


def test_frames_and_exports_have_the_counts_and_no_estimate(mixed) -> None:
    records = load(mixed)
    new, old = records.runs.to_dict("records")
    assert {cost: new[cost] for cost in COUNTS} == {cost: 4 * count for cost, count in COUNTS.items()}
    assert (new["samples_per_second"], old["samples_per_second"]) == (4000 / 5, 160 * 64 / 5)
    assert records.epochs.query("run == 'old'")[list(COUNTS)].isna().all(axis=None)
    histories = list(iter_histories(records))
    ends = [history.points[-1] for history in histories]
    assert [curves.get("epochs/tokens") for *_, curves in ends] == [256_000, None]
    assert [history.results.get("result/tokens") for history in histories] == [256_000, None]


@pytest.mark.parametrize(
    ("cost", "old"), [("samples", 10_240), ("tokens", 102_400), ("network_bytes", 1200), ("train_seconds", 4.65)]
)
def test_every_float_names_the_runs_whose_cost_is_estimated(mixed, tmp_path, unrendered, cost, old) -> None:
    records = load(mixed)
    assert [found.runs for found in find_estimates(records, records.runs, cost)] == [["old"]]
    paper.table(records, tmp_path / "t.tex", score=cost, x=cost, baseline="lr=2")
    assert pd.read_csv(tmp_path / "t.csv")["mean"].tolist() == pytest.approx([4 * COUNTS[cost], old])
    paper.table(records, tmp_path / "reach.tex", score="test_accuracy", x=cost, reach=0.4)
    for name in ("t", "t_speedup", "reach"):
        assert "estimates" in caption(tmp_path / f"{name}.tex")
    assert "estimates" not in caption(tmp_path / "t_differences.tex")
    paper.table(records, tmp_path / "t.tex", score=cost, x=cost, reach=0.4, only="lr=1")
    assert "estimates" not in caption(tmp_path / "t.tex")


def test_figures_and_the_report_say_what_is_estimated(mixed, tmp_path, unrendered) -> None:
    comparison = load_comparison(mixed)
    assert "estimates" in build_table(comparison, "samples_per_second").caption
    assert "estimates" in build_key_figure(comparison, build_table(comparison, "samples").numbers, "lr", None).caption
    page = report(mixed, tmp_path, x="tokens", figure="learning_curves").read_text()
    assert "Tokens are estimates in 1 of 2 runs (lr 2)" in page
    assert "Samples are estimates in 1 of 2 runs (old)" in page


@pytest.mark.parametrize(
    ("world", "config", "batch", "traffic"),
    [
        (1, {}, 32, 0),
        (4, {"accumulate": 2}, 256, 1800),
        (4, {"exchange": {"name": "easgd", "mode": "sync"}}, 128, 1800),
        (4, {"exchange": {"name": "gossip"}}, 128, 1200),
        (4, {"exchange": {"name": "downpour", "master": "own"}}, 96, 1200),
        (4, {"exchange": {"name": "mine:Ring"}}, 128, np.nan),
        (4, {"compute__shard": 2}, 128, np.nan),
    ],
)
def test_an_old_records_estimates_follow_its_exchange(write, tmp_path, world, config, batch, traffic) -> None:
    write(tmp_path / "run", world=world, **config)
    last = load(tmp_path).estimates.iloc[-1]
    np.testing.assert_equal(last[["samples", "network_bytes", "tokens"]].tolist(), [160 * batch, traffic, np.nan])


def test_a_pruned_model_sends_less_and_a_resized_run_has_only_its_time(write, tmp_path, caplog) -> None:
    write(tmp_path / "pruned", epochs={"parameters": [100, 50, 50, 50]})
    write(tmp_path / "resized", seed=1, groups={"resized": {"step": [40]}})
    with h5py.File(tmp_path / "resized" / "record.h5", "a") as record:
        record["resized/ranks_before"], record["resized/ranks"] = [1], [2]
    records = load(tmp_path)
    points = paper.curves(records, x="bytes_sent")
    assert points[["bytes_sent", "seeds"]].to_numpy().tolist() == [[400, 1], [800, 1], [1000, 1], [1200, 1]]
    assert "unknown" in caplog.text
    assert records.estimates.query("run == 'resized'").dropna(axis="columns").columns[2:].tolist() == ["train_seconds"]
    with pytest.raises(OptionError, match="--score: the tokens of the runs are unknown"):
        paper.table(records, score="tokens")


def test_the_steps_of_a_run_get_the_costs_between_its_epochs(write, tmp_path) -> None:
    steps = {"steps": {"step": [20, 60, 160, 170], "loss": [4, 3, 2, 1]}}
    write(tmp_path / "run", 1, epochs={"tokens": [10, 50, 60, 70]}, groups=steps)
    np.testing.assert_equal(spent(load(tmp_path), "steps", "tokens").tolist(), [5, 30, 70, np.nan])


def test_a_methods_series_keeps_its_name_and_is_never_estimated(write, tmp_path, caplog) -> None:
    write(tmp_path / "run", epochs={"tokens": [3, 5, 6, 9]}, attributes={"series": '["tokens"]'}, **TEXT)
    records = load(tmp_path)
    assert paper.curves(records, curve="tokens")["mean"].tolist() == [3, 5, 6, 9]
    assert paper.curves(records, x="tokens")["tokens"].tolist() == [3, 5, 6, 9]
    assert "own series" in caplog.text
    assert "estimates" not in caplog.text


def test_a_key_and_a_label_may_be_called_like_a_cost(write, tmp_path) -> None:
    for samples in (100, 200):
        write(tmp_path / str(samples), 1, evaluation__samples=samples)
    table = paper.table(tmp_path, only="samples=200", label="evaluation.samples=samples", score="samples")
    assert table["Samples (k)"].tolist() == ["4.00"]


def test_a_run_that_changed_its_device_is_named_wherever_time_is_compared(write, tmp_path) -> None:
    versions = json.dumps({"hardware": "CPU Hare"})
    write(tmp_path / "old", optimizer__lr=1, attributes={"versions": versions})
    for lr, devices in ((2, ["CPU Hare"]), (3, ["CPU Tortoise", "CPU Hare"])):
        write(
            tmp_path / str(lr), 1, optimizer__lr=lr, attributes={"versions": versions, "devices": json.dumps(devices)}
        )
    records = load(tmp_path)
    comparison = load_comparison(records)
    assert "Tortoise" in printed(build_table(comparison, "train_seconds").notes)
    assert "Tortoise" not in printed(build_table(comparison, "samples").notes)
    assert "devices" not in build_table(load_comparison(records, only="lr=1,2"), "train_seconds").caption
    assert "2 runs on CPU Hare. 1 run on CPU Hare and CPU Tortoise." in describe_hardware(comparison)[0]
    with pytest.raises(RecordError, match="attribute devices"):
        load(write(tmp_path / "broken", attributes={"devices": '"CPU"'}))


def test_the_appendix_sums_only_what_all_runs_have_counted(counted, mixed) -> None:
    (text,) = describe_compute(load_comparison(counted))
    assert all(total in text for total in ("12,000", "768,000", "36 MB", "6.00 s"))
    assert "tokens" not in describe_compute(load_comparison(mixed))[0]


def test_a_scripts_time_is_that_of_its_command_if_the_record_has_it(write, tmp_path) -> None:
    script = {"logged": json.dumps({"epochs": [], "steps": [], "last": {}})}
    write(tmp_path / "new", attributes=script | {"seconds": 60.0, "devices": '["a node"]'})
    write(tmp_path / "old", seed=1, attributes=script)
    assert load(tmp_path).runs["seconds"].tolist() == [60, 5]
    said = ["job()" in describe_compute(load_comparison(tmp_path / run))[0] for run in ("new", "old")]
    assert said == [False, True]


WITH_INVENTED_COLUMNS = """
import sys, types

table = sys.modules["structlearn.analysis.records.column_table"] = types.ModuleType("column_table")
exec(compile(open(sys.argv[1]).read(), sys.argv[1], "exec"), vars(table))
table.COLUMNS["joules"] = table.Column("energy", table.Role.COST, "amount", "min", axis="energy (J)")
table.COLUMNS["zeros"] = table.Column("zero weights", table.Role.MODEL, "fraction", "max")

from structlearn.analysis import paper

print(paper.table("runs", score="zeros,joules", x="joules", reach=0.4, baseline="lr=2").to_json(orient="records"))
print(paper.table("runs", score="zeros,joules", answer="last").to_json(orient="records"))
print(paper.curves("runs", x="joules")["joules"].tolist())
"""


def test_one_entry_in_the_table_takes_a_new_column_to_the_paper(write, tmp_path) -> None:
    for lr in (1, 2):
        epochs = {"joules": 5000 * lr * EPOCHS, "zeros": 0.1 * lr * EPOCHS}
        write(tmp_path / "runs" / str(lr), epochs=epochs, attributes={"answer_epoch": 2}, optimizer__lr=lr)
    command = [sys.executable, "-c", WITH_INVENTED_COLUMNS, column_table.__file__]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stderr
    selected, last, axis = map(json.loads, ended.stdout.splitlines())
    shown = {"Zero weights (%)": "20.0", "Energy (k)": "20.0", "Energy (k) to 40 %": "10.0", "speedup": "2.00"}
    assert selected[0].items() >= shown.items()
    assert (last[0]["Zero weights (%)"], last[0]["Energy (k)"]) == ("40.0", "20.0")
    assert axis == [*(5000 * EPOCHS), *(10_000 * EPOCHS)]


@pytest.mark.parametrize("devices", ["[CPU", '"CPU"', "[1]"], ids=["no JSON", "no list", "no texts"])
def test_devices_that_are_no_list_of_texts_are_refused(tmp_path, write_run, devices) -> None:
    with pytest.raises(RecordError, match="attribute devices"):
        load(write_run(tmp_path / "a", epochs=1, devices=devices))
