"""One of the sources' studies on a real SLURM with dummy GPUs, from `init` to its table."""

import pytest

from structlearn import analysis
from tests.slurm import faults
from tests.support.study_data import write_study_data

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.slow,
    pytest.mark.timeout(1300),  # its own waits say more
]

NAME = "blot-maxmin-mnist"
SMALL = "--epochs 2 --sweep.seeds 1 --data.batch_size 16 --data.root data/mnist --compute.device cpu"
SMALL += " --resources.timeout_min 20"  # the partitions allow an hour
SMALL += " --resources.mem_gb null --resources.cpus_per_rank 1"  # and the nodes are small


def test_a_study_reaches_its_table_beside_the_published_values(cluster, tmp_path, environment):
    write_study_data(tmp_path / "data", full_counts=False)
    with cluster(gpus=1) as slurm:
        sweep = faults.Sweep(slurm, tmp_path / "runs", environment=environment)
        sweep.structlearn("init", "--study", NAME)
        sweep.structlearn("submit", f"{NAME}.yaml", "--cluster", "slurm", *SMALL.split())
        assert "gpu" in sweep.ask("scontrol", "show", "job")
        slurm.wait(lambda: not sweep.ask("squeue", "-h"), "the study does not end", 900)
        sweep.structlearn("paper", f"runs/{NAME}", "--out", "paper")
    runs = analysis.load(tmp_path / "runs" / NAME).runs
    assert runs["stage"].value_counts().to_dict() == {"tuning": 4, "final": 2}
    assert "99.41" in (tmp_path / "paper/table.tex").read_text()
