"""A tiny run of each script in benchmarks/ that starts a SLURM of its own."""

import json
from functools import partial

import pytest

from structlearn.hpc.config import yaml_io
from tests.slurm.cluster import missing
from tests.support.tiny_benchmarks import ROOT, column, run_in_copy, run_tiny

pytestmark = [pytest.mark.slurm, pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.fixture(autouse=True)
def _needs_slurm():
    if reason := missing():
        pytest.skip(reason)


@pytest.fixture
def run_benchmark(tmp_path, environment):
    return partial(run_tiny, tmp_path, environment)


def test_slurm_requests_counts_those_of_an_array(run_benchmark):
    counts = dict(run_benchmark("sweeps.slurm_requests --runs 2 --at-once 2"))
    assert counts["runs done in one start"] == "2"
    assert int(counts["requests to submit and make the runs"]) > 0


def test_submit_times_status_and_submissions(run_benchmark):
    constants = {"STATUS_RUNS": 6, "SUBMISSIONS": [(2, "built-in"), (2, "custom")]}
    rows = run_benchmark("sweeps.submit --rounds 1", constants)
    assert [title.split()[0] for title in column(rows)] == ["status", "submit", "submit"]


def test_slurm_sweep_retries_the_failed_run_and_draws_its_figure(run_benchmark, tmp_path, environment):
    values = yaml_io.load_yaml(ROOT / "benchmarks/sweeps/slurm_sweep/small.yaml") | {"epochs": 1}
    values["sweep"] |= {"seeds": 1, "grid": {"data": [{"name": "digits", "batch_size": 128}]}}
    (tmp_path / "tiny.yaml").write_text(yaml_io.dump_yaml(values))
    found = json.loads(run_in_copy(tmp_path, environment, f"sweeps.slurm_sweep.run tiny.yaml --work {tmp_path}/work"))
    assert found["sweep"]["runs"] == found["sweep"]["by_hand_runs"] == found["retry"]["done_after"] == 4
    assert len(found["retry"]["made_to_fail"]) == 1
    assert found["retry"]["started_again"] == found["retry"]["made_to_fail"]
    rows = run_benchmark("sweeps.slurm_sweep.figure")
    assert {"training steps", "structlearn submit, 4 runs"} <= set(column(rows))
