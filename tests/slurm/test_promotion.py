"""Halving on a real SLURM: a job takes another job's run, is preempted with it, and brings it to its end."""

import pytest

from structlearn.jobs.sweep.state.attempts import read_attempts
from tests.slurm import faults

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.slow,
    pytest.mark.timeout(1300),  # its own waits say more
]

SWEEP = {
    "epochs": 30,
    "data": {"name": "digits", "batch_size": 128},
    "model": {"name": "unhurried:build"},
    "optimizer": {"name": "sgd"},
    "schedule": {"name": "cosine"},
    "sweep": {"grid": {"optimizer.lr": [0.05, 1e-6]}, "halving": {"factor": 30}},
    "resources": {"ranks": 2, "nodes": 2, "timeout_min": 10, "signal_s": 20, "partition": "low", "parallel": 1},
}


def test_a_promoted_run_is_preempted_and_ends_with_the_same_bits(slurm, tmp_path, environment, differences):
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=environment)
    sweep.submit(SWEEP)
    best, poor = sweep.runs
    slurm.wait(lambda: sweep.step(best) >= 10, "the run is not promoted", 600)
    faults.preempted(sweep, [best])
    slurm.wait(lambda: sweep.done(best) and not sweep.ask("squeue", "-h"), "the run is not done", 600)
    assert [(each["kind"], each["epoch"]) for each in sweep.states()] == [("done", 30), ("paused", 1)]
    first, *later = read_attempts(sweep.folder / best)
    (other,) = read_attempts(sweep.folder / poor)
    assert (first.how, other.how) == ("paused", "paused")
    assert [(each.job, each.how) for each in later] == [(other.job, "stopped"), (other.job, "done")]
    assert differences(sweep.folder / best) == []
