"""A landscape under srun, on two nodes."""

import subprocess
import sys

import numpy as np
import pytest

from structlearn.analysis.plots import landscapes

pytestmark = [pytest.mark.slurm, pytest.mark.slow]
COMMAND = (sys.executable, "-m", "structlearn.jobs")


def test_ranks_on_two_nodes_measure_what_one_process_does(slurm, environment, tmp_path):
    slice_of = ("landscape", str(tmp_path / "run"), "--points", "5", "--samples", "64", "--out")
    for words in (("train", "--epochs", "1", "--run_dir", str(tmp_path / "run")), (*slice_of, str(tmp_path / "one"))):
        subprocess.run([*COMMAND, *words], env=environment, capture_output=True, timeout=300, check=True)
    job = slurm.sbatch(
        f"srun --mpi=pmi2 {' '.join((*COMMAND, *slice_of))} {tmp_path / 'two'}", "-N2", "-n2", environment=environment
    )
    slurm.wait_for(job, "COMPLETED", within_s=300)
    assert "25 points to measure, on 64 samples and 2 ranks" in slurm.output(job)
    np.testing.assert_allclose(*(landscapes.read(tmp_path / name).loss for name in ("one", "two")), rtol=1e-5)
