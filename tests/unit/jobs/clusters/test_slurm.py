"""The SLURM backend against fake commands, for the cases that a real SLURM does not produce on demand."""

import os
import shlex
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from slurm_commands import slurm_config

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters import slurm_cli
from structlearn.jobs.clusters.slurm import (
    cancel_jobs,
    preview_scripts,
    query_job_states,
    query_pending_reasons,
    submit_jobs,
)
from structlearn.jobs.clusters.slurmjob import SlurmJob
from structlearn.jobs.sweep.file.resources import Resources


def counting(tmp_path: Path) -> str:
    """An sbatch that numbers its jobs."""
    count = tmp_path / "count"
    return f'echo x >> {count}; echo "Submitted batch job $((100 + $(wc -l < {count})))"'


def calls(count: int) -> list[Any]:
    return [partial(print, number) for number in range(count)]


@pytest.mark.parametrize(("limit", "sizes"), [(1001, [7]), (3, [3, 3, 1]), (1, [1] * 7)])
def test_as_many_arrays_as_the_limit_asks_for(fake, pair, tmp_path, limit, sizes) -> None:
    fake(srun="", sbatch=counting(tmp_path), scontrol=slurm_config(limit))
    taken = list(submit_jobs(calls(7), Resources(), pair.logs, "n"))
    assert [len(each) for each in taken] == sizes
    names = [name for each in taken for name in each]
    assert len(fake.called("sbatch")) == len(sizes)
    wanted = []
    for number, size in enumerate(sizes):
        wanted += [f"{101 + number}_{index}" for index in range(size)] if size > 1 else [f"{101 + number}"]
    assert names == wanted
    shown = preview_scripts(Resources(parallel=2), pair.logs, "n", 7)
    assert shown.count("#!/bin/bash") == len(set(sizes))
    assert ("--array=0-2%2" in shown) == (limit == 3)
    assert ("2 arrays of 3 jobs" in shown) == (limit == 3)


def test_each_batch_script_is_kept_under_its_jobs_number(fake, pair, tmp_path) -> None:
    fake(srun="", sbatch=counting(tmp_path), scontrol=slurm_config(3))
    list(submit_jobs(calls(5), Resources(), pair.logs, "n"))
    scripts = {file.name: file.read_text() for file in pair.logs.iterdir() if file.suffix == ".sh"}
    assert scripts.keys() == {"101_submission.sh", "102_submission.sh"}
    assert "--array=0-2" in scripts["101_submission.sh"]
    assert "--array=0-1" in scripts["102_submission.sh"]


def test_what_sbatch_would_get_is_shown_where_there_is_no_slurm(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    needs = Resources(
        ranks=4, nodes=2, cpus_per_rank=3, gpus_per_rank=1, mem_gb=1.5, timeout_min=30, signal_s=90, partition="p",
        account="a", qos="q", constraint="c", setup=("module load x",), sbatch={"exclusive": True, "wckey": "w"},
    )  # fmt: skip
    text = preview_scripts(needs, tmp_path, "n", 5)
    for line in (
        "array=0-4%5", "nodes=2", "ntasks-per-node=2", "cpus-per-task=3", "gpus-per-node=2", "mem=1536M", "time=30",
        "signal=USR2@90", "partition=p", "account=a", "qos=q", "constraint=c", "exclusive", "wckey=w", "requeue",
        "job-name=n", "open-mode=append",
    ):  # fmt: skip
        assert f"#SBATCH --{line}\n" in text
    assert "\nmodule load x\n" in text
    for key in ("no-requeue", "no_requeue"):
        assert "--requeue" not in preview_scripts(Resources(sbatch={key: True}), tmp_path, "n", 1)
    with pytest.raises(RunError, match="sbatch: not found, so there is no SLURM here"):
        list(submit_jobs(calls(1), needs, tmp_path, "n"))


@pytest.mark.parametrize("inside", [True, False])
def test_a_job_that_submits_does_not_pass_on_what_it_has_got(fake, pair, tmp_path, monkeypatch, inside) -> None:
    seen = tmp_path / "seen"
    fake(scontrol=slurm_config(10), sbatch=f"env > {seen}; echo Submitted batch job 77")
    given = {"SLURM_CPUS_PER_TASK": "4", "SLURM_CONF": "/c", "SBATCH_ACCOUNT": "mine", "PMI_RANK": "0"}
    for key, value in (given | ({"SLURM_JOB_ID": "12"} if inside else {})).items():
        monkeypatch.setenv(key, value)
    if not inside:
        monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    list(submit_jobs(calls(1), Resources(), pair.logs, "n"))
    passed = dict(line.split("=", 1) for line in seen.read_text().splitlines() if "=" in line)
    kept = {"SLURM_CONF", "SBATCH_ACCOUNT"} if inside else set(given)
    assert {key for key in given if key in passed} == kept
    assert os.environ["PMI_RANK"] == "0"


def test_a_shells_own_wishes_do_not_beat_the_sweeps(fake, pair, tmp_path, monkeypatch) -> None:
    seen = tmp_path / "seen"
    fake(scontrol=slurm_config(10), sbatch=f"env > {seen}; echo Submitted batch job 77")
    for key in ("SBATCH_PARTITION", "SBATCH_ACCOUNT", "SBATCH_TIMELIMIT"):
        monkeypatch.setenv(key, "x")
    list(submit_jobs(calls(1), Resources(partition="main"), pair.logs, "n"))
    assert {line.partition("=")[0] for line in seen.read_text().splitlines() if line.startswith("SBATCH_")} == {
        "SBATCH_ACCOUNT"
    }


def test_what_sbatch_refuses_is_told_in_its_words(fake, pair) -> None:
    fake(srun="", scontrol=slurm_config(10), sbatch="echo 'sbatch: error: invalid partition specified: x' >&2; exit 1")
    with pytest.raises(RunError, match=r"SLURM rejected the jobs.*invalid partition specified: x"):
        list(submit_jobs(calls(2), Resources(), pair.logs, "n"))


@pytest.mark.parametrize(
    "sbatch",
    [
        "echo 'sbatch: error: Batch job submission failed: Socket timed out on send/recv operation' >&2; exit 1",
        "echo 'sbatch: error: Batch job submission failed: Zero Bytes were transmitted or received' >&2; exit 1",
        "kill -9 $$",
        "exit 124",
        "exec sleep 60",
    ],
    ids=["timed out", "no reply", "killed", "silent", "hangs"],
)
def test_an_sbatch_without_an_answer_is_no_rejection(fake, pair, monkeypatch, sbatch) -> None:
    fake(srun="", scontrol=slurm_config(10), sbatch=sbatch)
    if "sleep" in sbatch:
        monkeypatch.setattr(slurm_cli, "_SBATCH_TIMEOUT_S", 0.05)
    with pytest.raises(RunError, match="may be queued") as error:
        list(submit_jobs(calls(2), Resources(), pair.logs, "n"))
    assert "rejected" not in str(error.value)
    assert not list(pair.logs.glob("*.pkl"))  # without which a job trains nothing


def test_jobs_wait_or_run_or_are_gone(fake) -> None:
    fake(squeue='printf "7_0|RUNNING\\n7_1|PENDING\\n8|COMPLETING\\n9|REQUEUE_HOLD\\n70|RUNNING\\n"')
    assert query_job_states(["7_0", "7_1", "8", "9", "10"]) == {
        "7_0": "running", "7_1": "pending", "8": "running", "9": "pending",
    }  # fmt: skip
    assert "--jobs=7,8,9,10" in fake.called("squeue")[0]
    fake(squeue="echo 'slurm_load_jobs error: Invalid job id specified' >&2; exit 1")  # it has forgotten them all
    assert query_job_states(["7_0"]) == {}
    fake(squeue="exit 1")
    assert query_job_states(["7_0"]) is None


@pytest.mark.parametrize("reason", ["PartitionTimeLimit", "QOSMaxWallDurationPerJobLimit"])
def test_a_job_that_asks_for_too_much_time_names_the_key(fake, reason) -> None:
    fake(squeue=f"echo '7|{reason}|N/A'")
    assert "resources.timeout_min" in query_pending_reasons(["7"])["7"]


def test_why_jobs_wait_is_told_with_what_to_do(fake) -> None:
    rows = ("7_0|Resources|N/A", "7_1|BeginTime|2026-11-22T12:28:30", "8|launch_failed_requeued_held|N/A", "9|None|N/A")
    fake(squeue=f"printf '{chr(10).join(rows)}'")
    assert query_pending_reasons(["7_0", "7_1", "8", "10"]) == {
        "7_0": "Resources",
        "7_1": "it resumes at 2026-11-22 12:28:30",
        "8": "launch_failed_requeued_held: scontrol release 8",
    }
    fake(squeue="exit 1")
    assert query_pending_reasons(["7_0"]) == {}


def test_a_scheduler_that_does_not_answer_is_not_waited_for(fake, monkeypatch) -> None:
    monkeypatch.setattr(slurm_cli, "_TIMEOUT_S", 0.2)
    fake(squeue="sleep 100")
    assert query_job_states(["7_0"]) is None


@pytest.mark.parametrize(
    ("variable", "needs", "passed"),
    [
        ("SBATCH_OUTPUT", {}, False),
        ("SBATCH_ERROR", {}, False),
        ("SBATCH_MEM_PER_NODE", {}, True),
        ("SBATCH_MEM_PER_NODE", {"mem_gb": 1}, False),
        ("SBATCH_MEM_PER_CPU", {"mem_gb": 1}, False),
        ("SBATCH_GPUS_PER_TASK", {"gpus_per_rank": 1}, False),
        ("SBATCH_GPUS_PER_NODE", {"sbatch": {"gpus_per_node": 4}}, False),
        ("SBATCH_EXCLUSIVE", {"sbatch": {"exclusive": False}}, False),
        ("SLURM_CLUSTERS", {"sbatch": {"clusters": "b"}}, False),
        ("SBATCH_RESERVATION", {}, True),
        ("SBATCH_GPUS_PER_TASK", {"gpus_per_rank": 1, "ranks": 2}, False),
    ],
)
def test_a_variable_is_hidden_if_the_script_decides_its_option(fake, pair, monkeypatch, variable, needs, passed):
    seen = pair.path / "seen"
    fake(scontrol=slurm_config(10), sbatch=f"env > {seen}; echo Submitted batch job 77")
    monkeypatch.setenv(variable, "x")
    list(submit_jobs(calls(1), Resources(**needs), pair.logs, "n"))
    assert (f"{variable}=x" in seen.read_text().splitlines()) == passed


def test_the_wckey_of_the_shell_holds_unless_the_sweep_has_one(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SBATCH_WCKEY", "shell")
    assert "--wckey=shell\n" in preview_scripts(Resources(), tmp_path, "n", 1)
    assert "--wckey=shell\n" not in preview_scripts(Resources(sbatch={"wckey": "w"}), tmp_path, "n", 1)


@pytest.mark.parametrize(
    ("size", "tasks", "found"),
    [(9, 5, (5, "max_array_tasks")), (4, 5, (4, "MaxArraySize")), (0, 5, (1, "MaxArraySize"))],
)
def test_the_smaller_limit_of_arrays_holds(size, tasks, found) -> None:
    text = f"MaxArraySize = {size}\nSchedulerParameters = defer,Max_Array_Tasks={tasks},bf_interval=1\n"
    assert slurm_cli.array_size_limit(slurm_cli.parse_slurm_config(text)) == found


def test_a_full_queue_leaves_no_files(fake, pair) -> None:
    fake(scontrol=slurm_config(10), sbatch="echo sbatch: error: AssocGrpSubmitJobsLimit >&2; exit 1")
    with pytest.raises(RunError, match=r"no more of your jobs for now \(AssocGrpSubmitJobsLimit\)"):
        list(submit_jobs(calls(8), Resources(), pair.logs, "n"))
    assert list(pair.logs.iterdir()) == []


def test_a_cluster_that_is_away_does_not_keep_the_jobs_of_another_alive(fake) -> None:
    fake(scontrol="echo ClusterName = b", scancel='[ -z "$SLURM_CLUSTERS" ]')
    with pytest.raises(RunError, match="scancel"):
        cancel_jobs(["7@a", "7_0@b", "7_2@b", "8@b"])
    assert fake.called("scancel") == ["scancel 7", "scancel 7_[0,2] 8"]


@pytest.mark.parametrize("name", ["a\\b", "a\nb"])
def test_a_folder_that_sbatch_cannot_name_is_refused(tmp_path, name) -> None:
    with pytest.raises(RunError, match="a backslash or a line break; use another folder"):
        preview_scripts(Resources(), tmp_path / name, "n", 1)


def test_a_signal_earlier_than_sbatch_allows_is_refused() -> None:
    assert Resources(signal_s=65535, timeout_min=2000).problems() == []
    (problem,) = Resources(signal_s=65536, timeout_min=2000).problems()
    assert "at most 65535" in problem


def test_a_cluster_without_gpus_gets_advice(fake, pair) -> None:
    refusal = "echo 'sbatch: error: Invalid generic resource (gres) specification' >&2; exit 1"
    fake(srun="", scontrol=slurm_config(10), sbatch=refusal)
    with pytest.raises(RunError, match=r"resources\.partition.*gpus_per_rank 0"):
        list(submit_jobs(calls(2), Resources(gpus_per_rank=1), pair.logs, "n"))


def test_the_limit_of_an_array_is_explained_by_its_key(fake) -> None:
    fake(squeue="echo '7_1|JobArrayTaskLimit|N/A'")
    assert "resources.parallel" in query_pending_reasons(["7_1"])["7_1"]


def become(monkeypatch, variables) -> None:
    for key in os.environ.keys() - variables.keys():
        monkeypatch.delenv(key)
    for key, value in variables.items():
        monkeypatch.setenv(key, value)


def test_each_generation_of_jobs_gets_the_environment_of_submit(tmp_path, monkeypatch) -> None:
    shell = {
        "PATH": "/bin", "PMIX_MCA_psec": "native", "SLURM_CPU_BIND": "none", "SBATCH_WCKEY": "mine", "ODD": "a\n\udcff",
    }  # fmt: skip
    become(monkeypatch, shell)
    first = env = slurm_cli.sbatch_environment(["wckey"])
    assert env.keys() == shell.keys() - {"SBATCH_WCKEY"} | {slurm_cli.SUBMIT_ENVIRONMENT_VARIABLE}
    for job in "12":
        of_slurm = {"SLURM_JOB_ID": job, "SLURM_CPU_BIND": "cores", "CUDA_VISIBLE_DEVICES": "3"}
        become(monkeypatch, env | of_slurm | {"PATH": f"/setup:{env['PATH']}", "LOADED": "1"})
        env = slurm_cli.sbatch_environment(["wckey"])
        assert env == first
    assert "--wckey=mine\n" in preview_scripts(Resources(), tmp_path, "n", 1)
    monkeypatch.setenv("SLURM_CONF", "/of/this/node")
    assert slurm_cli.sbatch_environment([])["SLURM_CONF"] == "/of/this/node"


def test_the_environment_of_submit_reaches_no_file_and_no_rank(fake, pair, monkeypatch) -> None:
    fake(scontrol=slurm_config(10), sbatch="echo Submitted batch job 77")
    monkeypatch.setenv("MY_TOKEN", "not-for-files")
    job, env = SlurmJob([pair.run_dir("a")], Resources(), ""), slurm_cli.sbatch_environment([])
    list(submit_jobs([job], Resources(), pair.logs, "n"))
    stored = b"".join(file.read_bytes() for file in pair.logs.iterdir())
    assert b"not-for-files" not in stored
    assert slurm_cli.SUBMIT_ENVIRONMENT_VARIABLE.encode() not in stored
    assert env.keys() - job.environment(env).keys() == {slurm_cli.SUBMIT_ENVIRONMENT_VARIABLE}


def test_an_environment_too_large_for_one_variable_still_passes_on_its_settings(tmp_path, monkeypatch, capsys) -> None:
    shell = {"SLURM_CPU_BIND": "none", "SLURM_JWT": "not-for-files"}
    become(monkeypatch, shell)
    monkeypatch.setattr(slurm_cli, "_MAX_VARIABLE_LENGTH", 10)
    assert slurm_cli.sbatch_environment([]) == shell
    assert "resources.setup" in capsys.readouterr().err
    script = preview_scripts(Resources(), tmp_path, "n", 1)
    assert "not-for-files" not in script
    exported = [shlex.split(line)[1].split("=") for line in script.splitlines() if line.startswith("export ")]
    become(monkeypatch, shell | dict(exported) | {"SLURM_JOB_ID": "1", "SLURM_NTASKS": "4"})
    assert slurm_cli.sbatch_environment([]) == shell


def test_a_sites_filter_that_ignores_tests_is_a_full_queue_after_few_attempts(fake, pair) -> None:
    sbatch = (
        '[ "$1" = --test-only ] && exit; grep -qE "array=0-[1-4]%" "$1" && { echo Submitted batch job 7; exit; }; '
        'echo "[*] Too many simultaneous jobs in queue."; exit 1'
    )
    fake(scontrol=slurm_config(1000), sbatch=sbatch)
    arrays = submit_jobs(calls(40), Resources(), pair.logs, "n")
    assert next(arrays) == ["7_0", "7_1", "7_2", "7_3"]
    with pytest.raises(slurm_cli.QueueFullError):
        next(arrays)
    assert sum("--test-only" not in line for line in fake.called("sbatch")) == 5  # 40, 39, 19, 9 and 4 jobs
