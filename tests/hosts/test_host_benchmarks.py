"""A tiny run of each script in benchmarks/ that trains between hosts."""

from functools import partial

import pytest

from tests.hosts import lab
from tests.slurm import cluster
from tests.support.tiny_benchmarks import column, run_tiny

pytestmark = [pytest.mark.parallel, pytest.mark.slow, pytest.mark.timeout(1300)]


@pytest.fixture
def run_benchmark(tmp_path, environment):
    if reason := lab.missing():
        pytest.skip(reason)
    return partial(run_tiny, tmp_path, environment)


def test_hosts_follows_a_run_through_a_fault(run_benchmark):
    if reason := cluster.missing():
        pytest.skip(reason)
    constants = {"EXCHANGES": {"MPICH": ("sync",)}, "FAULTS": [("killed", "h2")]}
    (cells,) = run_benchmark("distributed.hosts outcomes", constants)
    assert cells[:3] == ["MPICH", "sync", "h2 killed"]
    assert cells[-1] == "done"


def test_network_bytes_counts_each_exchange_beside_the_kernel(run_benchmark):
    run = "RUN | {'steps': 8, 'evaluation': {'every_steps': 8}, 'model': {'name': 'mlp', 'widths': [32]}}"
    rows = run_benchmark("distributed.network_bytes", {"RUN": run})
    assert {"sync", "sync, torchrun", "sharded", "async_mean", "custom all-gather"} <= set(column(rows))
    assert float(rows[0][-1]) > 0
