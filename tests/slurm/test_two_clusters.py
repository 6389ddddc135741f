"""Two real clusters in one database, whose jobs have equal numbers, and their limits."""

import json
import os

import pytest

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters.backends import query_pending_reasons, query_run_states
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.logs import print_logs
from structlearn.jobs.commands.retry import retry_runs
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state.job_names import split_job_name
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.slurm import limits

pytestmark = [pytest.mark.slurm, pytest.mark.slow]

HELD = ("--resources.sbatch.hold", "true")


@pytest.fixture(scope="module")
def home(cluster):
    with cluster(accounting=True, limits=True) as started:
        yield started


@pytest.fixture(scope="module")
def other(cluster, home):
    with cluster(beside=home, limits=True, scheduler="max_array_tasks=3", cpus=3) as started:
        yield started


@pytest.fixture
def folder(tmp_path) -> SweepFolder:
    return SweepFolder(tmp_path / "it's 50%train %a%j%%x")


@pytest.fixture
def send(home, other, folder, tmp_path, monkeypatch):
    """Submit so many seeds from the login node of the first cluster."""
    for key in os.environ.keys() - home.env().keys():
        monkeypatch.delenv(key)
    monkeypatch.setenv("SLURM_CONF", str(home.conf))
    file = tmp_path / "sweep.yaml"
    file.write_text(json.dumps({"run_dir": str(folder.path), "epochs": 1, "resources": {"mpi": "pmi2"}}))
    yield lambda seeds, *more: submit_sweep(
        file, ["--sweep.seeds", str(seeds), *more], "slurm", dry_run=False, as_json=False
    )
    for each in (home, other):
        each.run("scancel", "--user=root")
        each.wait(lambda each=each: not queue(each), "jobs do not end")


def queue(cluster) -> list[str]:
    return sorted(cluster.run("squeue", "--noheader", "--array", "--format=%i").split())


def test_jobs_of_one_number_on_two_clusters_are_told_apart(home, other, send, folder, monkeypatch, capfd) -> None:
    numbers = {each: int(each.sbatch("exit", "--hold")) for each in (home, other)}
    for each, number in numbers.items():
        for _ in range(max(numbers.values()) - number):
            each.sbatch("exit", "--hold")
        each.run("scancel", "--user=root")
    says = ("--resources.setup", '["echo on $SLURM_CLUSTER_NAME; exit 1"]')
    send(2, *HELD, *says)
    with monkeypatch.context() as shell:
        shell.setenv("SBATCH_CLUSTERS", other.name)
        shell.setenv("SBATCH_OUTPUT", os.devnull)
        send(4, *HELD, *says)
    first, second = queue(home)
    assert queue(other) == [first, second]

    with monkeypatch.context() as elsewhere:
        elsewhere.setenv("SLURM_CONF", str(other.conf))
        elsewhere.setenv("SLURM_CLUSTERS", f"{home.name},{other.name}")
        elsewhere.setenv("SQUEUE_PARTITION", "low")
        runs = query_run_states(folder)
        assert [run.kind for run in runs] == ["pending"] * 4
        assert f"--clusters={home.name} release {first}" in query_pending_reasons(folder, runs)[runs[0].id]
    cancel_sweep(folder.path, [runs[3].id])
    assert (queue(home), queue(other)) == ([first, second], [first])
    retry_runs(folder.path, None, failed=False)
    assert (len(queue(home)), len(queue(other))) == (2, 2)

    for each in (home, other):
        each.run("scontrol", "release", first)
    for each, run in ((home, runs[0]), (other, runs[2])):
        each.wait_for(first, "FAILED")
        capfd.readouterr()
        print_logs(folder.path, run.id, follow=False)
        assert capfd.readouterr().out == f"on {each.name}\n"


def test_a_job_and_the_job_that_it_makes_go_where_sbatch_chooses(
    home, other, send, folder, tmp_path, monkeypatch, environment
) -> None:
    stopped = tmp_path / "srun"  # once: ranks that the signal to stop has ended
    stopped.write_text('#!/bin/sh\nrm "$0"\nexit 140\n')
    stopped.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", environment["PYTHONPATH"])
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("SLURM_CLUSTERS", f"{home.name},{other.name}")
    send(1, "--resources.sbatch", "{mincpus: 3, no-requeue: true}")  # only the other has such nodes
    other.wait(lambda: not queue(other), "the jobs do not end", 350)
    assert [split_job_name(job)[1] for each in folder.submissions() for job in each.jobs] == [other.name] * 2
    assert [(run.kind, run.starts) for run in query_run_states(folder)] == [("done", 2)]


def test_the_room_of_all_clusters_is_used_and_the_advice_fits(home, other, send, folder) -> None:
    both = (*HELD, "--resources.sbatch.clusters", "all")
    with limits.few_jobs(other, "MaxSubmitJobsPerUser", 2):
        with pytest.raises(RunError, match=r"QOSMaxSubmitJobPerUserLimit.*4 job.*5 runs left.*pack 3$"):
            send(9, *both)
        assert (len(queue(home)), len(queue(other))) == (2, 2)
        cancel_sweep(folder.path, [])
        send(9, *both, "--resources.pack", "3")
    assert [run.kind for run in query_run_states(folder)] == ["pending"] * 9


def test_an_unknown_cluster_is_refused_with_those_that_there_are(other, send) -> None:
    with pytest.raises(RunError, match=f"got 'nowhere', but no such cluster responds.*{other.name}"):
        send(1, "--resources.sbatch.clusters", "nowhere")


def test_a_sweep_beyond_two_limits_ends_whole(home, other, tmp_path, monkeypatch, environment) -> None:
    with limits.instant(other) as setup, limits.few_jobs(other, "MaxSubmitJobs", 5):
        monkeypatch.setenv("PYTHONPATH", environment["PYTHONPATH"])
        found = limits.sweep(home, other, tmp_path / "runs", 7, setup, pack=False)
    assert limits.whole(found, 7), found
    assert found["arrays"][:2] == [3, 2]
    assert "AssocMaxSubmitJobLimit" in found["denials"][0]
