"""benchmarks/distributed/exchange.py, the timings of the default exchanges."""

import subprocess
import sys

import pytest

from benchmarks.distributed.exchange_table import mean_step, round_figures
from benchmarks.distributed.sides import EXCHANGES, SIDES, Totals
from benchmarks.measure import RESULTS


@pytest.mark.parallel
@pytest.mark.slow
@pytest.mark.cpu
def test_a_tiny_run_times_every_side_and_stores_nothing(environment):
    stored = {file: file.read_bytes() for file in RESULTS.glob("*.md")}
    command = [sys.executable, "-m", "benchmarks.distributed.exchange", "--models=small_mlp"]
    command += ["--settings=shared_memory", "--rounds=2", "--seconds=0"]
    done = subprocess.run(
        command, cwd=RESULTS.parents[1], env=environment, capture_output=True, text=True, check=False, timeout=390
    )
    assert done.returncode == 0, done.stderr[-3000:]
    header, *lines = [line[2:-2].split(" | ") for line in done.stdout.splitlines() if line.startswith("| ")]
    rows = {cells[0]: dict(zip(header, cells, strict=True)) for cells in lines}
    assert tuple(rows) == SIDES
    assert tuple(name for name, row in rows.items() if row["own work"]) == EXCHANGES
    assert rows["local_sgd"]["messages a step"] == "1.00 [1.00, 1.00]"
    assert {file: file.read_bytes() for file in RESULTS.glob("*.md")} == stored


def test_own_work_includes_other_threads_and_a_skipped_message_gains_nothing():
    plain = Totals(steps=10, wall_s=10, cpu_s=10, background_s=0, loopback_bytes=0)
    gossip = plain._replace(wall_s=20, cpu_s=20, work_s=2, background_s=1, waiting_s=7, messages=5)
    costs = {"plain": mean_step([plain, plain]), "gossip": mean_step([gossip, gossip])}
    figures = round_figures("gossip", costs, has_own_link=False)
    assert figures["over plain"] == pytest.approx(2)
    assert figures["own work"] == pytest.approx(0.3)
    assert figures["own work a message"] == pytest.approx(0.6)
