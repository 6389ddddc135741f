"""A user's loop with gossip under srun, on two nodes."""

import re
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slurm, pytest.mark.slow]
EXAMPLE = Path(__file__).parents[2] / "examples" / "loop_ranks.py"


def test_the_example_trains_one_model_on_two_nodes(slurm, environment):
    job = slurm.sbatch(f"srun --mpi=pmi2 {sys.executable} {EXAMPLE}", "-N2", "-n2", environment=environment)
    slurm.wait_for(job, "COMPLETED", within_s=300)
    (accuracy,) = re.findall(r"^plain network: accuracy (\S+),", slurm.output(job), re.MULTILINE)
    assert float(accuracy) > 0.9
