"""Three lengths on a real SLURM: their one job is preempted in the second, and the third ends as if it were alone."""

import json

import h5py
import pytest

from structlearn.jobs.sweep.state.attempts import read_attempts
from tests.slurm import faults
from tests.support.identical import trained_state

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.slow,
    pytest.mark.timeout(1300),  # its own waits say more
]

SWEEP = {
    "data": {"name": "digits", "batch_size": 128},
    "model": {"name": "unhurried:build"},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "schedule": {"name": "wsd", "warmup_steps": 2},
    "answer": "last",
    "checkpoint": {"every_steps": 10},
    "sweep": {"grid": {"steps": [10, 200, 220]}},
    "resources": {"timeout_min": 10, "signal_s": 20, "partition": "low"},
}


def shared_step(run_dir):
    with h5py.File(run_dir / "record.h5") as record:
        return json.loads(record.attrs.get("shared_beginning", "{}")).get("step", 0)


def test_a_chain_of_lengths_is_preempted_and_ends_with_the_same_bits(slurm, tmp_path, environment):
    sweep = faults.Sweep(slurm, tmp_path / "sweep", environment=environment)
    sweep.submit(SWEEP)
    short, middle, long = (sweep.folder / run for run in sweep.runs)
    slurm.wait(lambda: sweep.step(middle.name) >= 10, "the second length does not begin", 600)
    faults.preempted(sweep, [middle.name])
    slurm.wait(sweep.over, "the runs are not done", 600)
    attempts = [read_attempts(run) for run in (short, middle, long)]
    assert [[each.how for each in own] for own in attempts] == [["done"], ["stopped", "done"], ["done"]]
    assert len({each.job for own in attempts for each in own}) == 1
    assert [shared_step(run) for run in (short, middle, long)] == [0, 8, 160]
    sweep.structlearn("train", str(long / "config.yaml"), "--run_dir", str(tmp_path / "alone"))
    assert trained_state(long) == trained_state(tmp_path / "alone")
