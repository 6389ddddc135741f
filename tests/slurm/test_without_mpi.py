"""Tasks of a real srun that has no MPI plugin."""

import sys

import pytest

pytestmark = [pytest.mark.slurm, pytest.mark.slow]


def test_two_nodes_train_through_gloo_and_gossip_is_refused_before_training(slurm, environment, tmp_path):
    train = f"srun --mpi=none {sys.executable} -m structlearn.jobs train --data.name digits --epochs 1"
    script = f"""
    {train} --run_dir {tmp_path}/gossip --exchange.name gossip
    {train} --run_dir {tmp_path}/sync
    """
    job = slurm.sbatch(script, "-N2", "-n2", environment=environment)
    slurm.wait_for(job, "COMPLETED", "FAILED")
    output = slurm.output(job)
    assert output.count("gossip needs MPI, but this is one of 2 processes started by srun") == 1, output
    assert "tensors go through gloo (started by srun without an MPI plugin)" in output
    assert [path.parent.name for path in tmp_path.glob("*/record.h5")] == ["sync"]
