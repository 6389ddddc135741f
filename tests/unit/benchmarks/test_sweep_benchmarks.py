"""A tiny run of each script in benchmarks/sweeps that needs no SLURM."""

import itertools
import math
from functools import partial

import pytest

from tests.support.tiny_benchmarks import column, run_tiny

pytestmark = pytest.mark.slow


@pytest.fixture
def run_benchmark(tmp_path, environment):
    return partial(run_tiny, tmp_path, environment)


def test_climb_replays_a_grid_of_losses(run_benchmark, tmp_path):
    pytest.importorskip("optuna")
    lines = ["N,D,lr,bs,smooth loss"]
    for rate, batch in itertools.product((0.001, 0.002, 0.004), (32, 64)):
        lines.append(f"1,1,{rate},{batch},{2 + math.log(rate / 0.002) ** 2 + math.log(batch / 64) ** 2}")
    (tmp_path / "grid.csv").write_text("\n".join(lines))
    constants = {"sweeps.climb_tables:STEPLAW_STARTS": [(0.001, 32), (0.002, 64)]}
    rows = run_benchmark("sweeps.climb steplaw grid.csv", constants)
    assert {"climb, through submit", "random, 16", "TPE, 24"} <= set(column(rows))


def test_climb_searches_made_up_landscapes(run_benchmark):
    rows = run_benchmark("sweeps.climb landscapes", {"LANDSCAPE_SEEDS": 2})
    assert column(rows[:2]) == ["one key: climb", "one key: random"]


def test_climb_tunes_an_mlp_on_the_digits(run_benchmark):
    constants = {"sweeps.climb_tables:DIGITS_SEEDS": 2, "sweeps.climb_tables:DIGITS_STEPS": 5}
    rows = run_benchmark("sweeps.climb digits", constants)
    assert {"climb from 0.1", "climb from 10", "full grid", "random"} <= set(column(rows))


def test_code_copy_times_a_copy_and_runs(tmp_path, cold):
    """The copy of the code takes effect when Python starts, which a fork leaves out."""
    rows = run_tiny(tmp_path, cold, "sweeps.code_copy --rounds 1", {"FILES": 20})
    assert column(rows[1:]) == ["a run in the untouched project", "a run after every file was touched"]


def test_data_files_times_each_layout(run_benchmark):
    rows = run_benchmark("sweeps.data_files --rounds 1", {"SAMPLES": 20})
    assert len(rows) == 4
    assert rows[0][0] == "images in one folder"


def test_growth_measures_each_command(run_benchmark):
    rows = run_benchmark("sweeps.growth --runs 0", {"USUAL_RUNS": 6})
    assert [cells[:2] for cells in rows] == [
        [command, "6 runs of 1,000 epochs"] for command in ("status", "collect", "report")
    ]


def test_halving_times_a_decision(run_benchmark):
    assert column(run_benchmark("sweeps.halving", {"RUN_COUNTS": (30,)})) == ["30"]


@pytest.mark.parametrize("mode", ["", "--forest"], ids=["default", "forest"])
def test_key_shares_estimates_each_case(run_benchmark, mode):
    rows = run_benchmark(f"sweeps.key_shares --searches 1 {mode}", {"SIZES": (20,), "TRUTH_SETTINGS": 3000})
    assert {"smooth", "cliff to NaN", "cliff, categorical b"} <= set(column(rows))


def test_loading_times_loads_and_a_report(run_benchmark):
    rows = run_benchmark("sweeps.loading --rounds 1 --runs 3 --reported 3 --epochs 2")
    assert column(rows) == ["load, from disk", "load", "load", "load, HDF5 alone", "report"]


def test_resubmit_times_a_finished_study(run_benchmark):
    ((runs, *_),) = run_benchmark("sweeps.resubmit --rounds 1", {"POINTS": (1,)})
    assert int(runs) >= 15, "three variants with five seeds, and their trials"


def test_tpe_compares_its_quality_with_random_search(run_benchmark):
    pytest.importorskip("optuna")
    rows = run_benchmark("sweeps.tpe quality", {"SEEDS": 2, "QUALITY_SEARCHES": [(20, 2)]})
    assert [cells[:2] for cells in rows] == [["20", "2"]]


def test_tpe_times_a_decision(run_benchmark):
    pytest.importorskip("optuna")
    rows = run_benchmark("sweeps.tpe decision", {"DECISION_SEARCHES": [(20, 2)]})
    assert [cells[:2] for cells in rows] == [["20", "40"]]


def test_worker_times_a_local_sweep(run_benchmark):
    assert column(run_benchmark("sweeps.worker --runs 2 --epochs 1")) == ["2"]
