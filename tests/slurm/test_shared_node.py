"""The GPUs that ranks and launchers see, on a real SLURM whose nodes hold several jobs and have no cgroups."""

import re
import shlex

import pytest

from structlearn.jobs.clusters.slurm import preview_scripts
from structlearn.jobs.clusters.srun_step import srun_on_each_node, srun_prefix
from structlearn.jobs.sweep.file.resources import Resources

pytestmark = [pytest.mark.slurm, pytest.mark.slow]

TASK = "echo sees $SLURMD_NODENAME ${CUDA_VISIBLE_DEVICES-all}; until [ -e end-$SLURM_JOB_ID ]; do sleep 0.2; done"
CASES = {
    "plain": {},
    "two-nodes": {"ranks": 6, "nodes": 2},
    "side-by-side": {"side_by_side": 2},
    "type": {"gpu_type": "sim"},
    "gres": {"sbatch": {"gres": True}},
    "total": {"sbatch": {"gpus": "sim:2"}},
    "two-each": {"gpus_per_rank": 2},
    "two-each-side-by-side": {"gpus_per_rank": 2, "side_by_side": 2},
    "one-rank-a-node": {"nodes": 2},
    "bound": {"sbatch": {"gpu-bind": "per_task:1"}},
}


@pytest.fixture(scope="module")
def slurm(cluster):
    with cluster(gpus=16, cpus=8) as started:
        yield started


@pytest.mark.parametrize("has_launcher", [False, True], ids=["ranks", "launcher"])
@pytest.mark.parametrize("case", CASES)
def test_two_jobs_on_a_node_see_only_their_own_gpus(slurm, tmp_path, monkeypatch, case, has_launcher):
    monkeypatch.setenv("SLURM_CONF", str(slurm.conf))
    needs = Resources(**{"ranks": 2, "gpus_per_rank": 1, "mem_gb": 0.5, **CASES[case]})
    options = re.findall(r"#SBATCH (--(?!output).*)", preview_scripts(needs, tmp_path, "shared", 1))
    srun = srun_on_each_node(needs, {}) if has_launcher else srun_prefix(needs, "none", {})
    script = f"{shlex.join([*srun, 'sh', '-c', TASK])} &\n" * needs.side_by_side + "wait"
    jobs = [slurm.sbatch(script, *options, f"--nodelist=n[1-{needs.nodes}]") for _ in range(2)]
    tasks = needs.side_by_side * (needs.nodes if has_launcher else needs.ranks)

    def views(job):
        return re.findall(r"sees (\w+) (\S+)\s", slurm.output(job))

    try:
        slurm.wait(lambda: all(len(views(job)) == tasks for job in jobs), "the jobs do not run together", 60)
    finally:
        for job in jobs:
            (slurm.folder / f"end-{job}").touch()
    first, second = ({(node, gpu) for node, gpus in views(job) for gpu in gpus.split(",")} for job in jobs)
    assert not first & second
    assert len(first) == len(second) == needs.side_by_side * needs.ranks * needs.gpus_per_rank
    ranks_seen = 1 if case.startswith(("two-each", "bound")) and not has_launcher else needs.ranks // needs.nodes
    assert {len(gpus.split(",")) for job in jobs for _, gpus in views(job)} == {ranks_seen * needs.gpus_per_rank}
