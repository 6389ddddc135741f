"""Inside a SLURM job: which steps it starts, when it requeues itself, and which runs it skips."""

import errno
import json
import math
import os
import re
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest
from slurm_commands import slurm_config
from waiting import SimulatedClock, is_sleep_command, start_timeouts_when

from structlearn.hpc.files.heartbeat import heartbeat_path
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters import slurmjob
from structlearn.jobs.clusters.slurmjob import SlurmJob, skip_used_step_ids, wait_for_steps
from structlearn.jobs.clusters.srun_step import srun_prefix
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.attempts import CANCELLED, Attempt, append_attempt, append_mark, read_attempts
from structlearn.jobs.sweep.state.disk_room import DISK_FULL_FILE, EXIT_DISK_FULL
from structlearn.jobs.sweep.state.job_names import current_job_name
from structlearn.jobs.sweep.state.sweep_folder import Submission


def test_the_job_knows_its_name() -> None:
    assert current_job_name({"SLURM_JOB_ID": "12"}) == "12"
    assert current_job_name({"SLURM_JOB_ID": "15", "SLURM_ARRAY_JOB_ID": "12", "SLURM_ARRAY_TASK_ID": "0"}) == "12_0"


@pytest.mark.parametrize(("starts", "restarts", "steps"), [(0, 0, 0), (3, 0, 0), (0, 1, 1), (3, 2, 5)])
def test_numbers_of_earlier_steps_are_used_up(fake, pair, starts, restarts, steps) -> None:
    fake(srun="")
    for job in ["12_3"] * starts + ["11_3"]:
        append_attempt(pair.run_dir("a"), Attempt(job, 0, 1, 1, "failed"))
    skip_used_step_ids([pair.run_dir("a")], "12_3", restarts)
    assert len(fake.called("srun")) == steps


def ranks(script: str) -> str:
    """An srun that is the ranks of one run; its folder is the one argument that is a folder."""
    return f'for each in "$@"; do test -d "$each" && run="$each"; done\n{script}'


STOPPED = ranks(f"""
mkdir -p $run/checkpoints/step-000000007-epoch-00001
echo '{{}}' > $run/checkpoints/step-000000007-epoch-00001/manifest.json
echo '{{"state": "stopped", "heartbeat": {time.time() + 1e6}}}' > $run/status.json; exit 75""")
DONE = ranks(f"""echo '{{"state": "done", "heartbeat": {time.time() + 1e6}}}' > $run/status.json""")


@pytest.fixture
def inside(monkeypatch) -> None:
    """This process is in job 12."""
    for key in [key for key in os.environ if key.startswith("SLURM_")]:
        monkeypatch.delenv(key)
    monkeypatch.setenv("SLURM_JOB_ID", "12")
    monkeypatch.setenv("SLURM_CONF", "/etc/slurm.conf")


@pytest.mark.usefixtures("inside")
def test_a_run_that_stopped_goes_back_into_the_queue(fake, pair) -> None:
    fake(srun=STOPPED, scontrol="", squeue="")
    pair.append_submission(Submission(0, "slurm", {"12": ["a"]}))
    with pytest.raises(SystemExit, match="75"):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    assert fake.called("scontrol") == ["scontrol --oneliner show job 12", "scontrol requeue 12"]


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize("can_create_folders", [True, False])
def test_a_full_disk_ends_runs_side_by_side_without_a_requeue(fake, pair, monkeypatch, can_create_folders) -> None:
    error = OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    def refuse(*_, **__):
        raise error

    fake(srun=f"echo '{error}'; exit 1", scontrol="", squeue="")
    pair.append_submission(Submission(0, "slurm", {"12": ["a", "b"]}))
    if not can_create_folders:
        monkeypatch.setattr("tempfile.mkdtemp", refuse)
    run_dirs = [pair.run_dir(name) for name in "ab"]
    with pytest.raises(SystemExit, match=str(EXIT_DISK_FULL)):
        SlurmJob(run_dirs, Resources(side_by_side=2), "pmi2")()
    ends = [attempt.how for run_dir in run_dirs for attempt in read_attempts(run_dir)]
    assert ends == ["stopped"] * 2 * can_create_folders
    assert not fake.called("scontrol")
    assert can_create_folders or (pair.metadata / DISK_FULL_FILE).read_text() == str(error)


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize(("hosts", "down", "lost"), [("ab", "b c", ["b"]), ("ab", "c", []), ("aa", "a", [])])
def test_the_attempt_and_the_next_start_name_a_node_that_slurm_has_lost(fake, pair, monkeypatch, hosts, down, lost):
    monkeypatch.setattr(slurmjob, "wait_for_steps", lambda *_: False)
    run_dir = pair.run_dir("a")
    (run_dir / "logs").mkdir()
    for rank, host in enumerate(hosts):
        heartbeat_path(run_dir, rank).write_text(json.dumps({"host": f"{host}.site", "heartbeat": 0}))
    pair.append_submission(Submission(0, "slurm", {"12": ["a"]}))
    for srun, code in ((DONE.replace('"done"', '"running"') + "; exit 139", "75"), (DONE, "0")):
        fake(srun=srun, scontrol="", squeue="", sinfo=f"echo {down}")
        with pytest.raises(SystemExit, match=code):
            SlurmJob([run_dir], Resources(), "pmi2")()
    assert re.findall(r"host (\w+) is lost", read_attempts(run_dir)[0].reason) == lost
    assert ("the ranks on a.site, b.site ended" in read_attempts(run_dir)[0].reason) == (down == "c")
    assert re.findall(r"restarting, because host (\w+) is lost", (run_dir / "logs/output.log").read_text()) == lost


@pytest.mark.usefixtures("inside")
def test_the_last_task_of_an_array_goes_back_without_the_others(fake, pair, monkeypatch) -> None:
    """Its SLURM_JOB_ID is the array's."""
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "12")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "9")
    fake(srun=STOPPED, scontrol="", squeue="")
    pair.append_submission(Submission(0, "slurm", {"12_9": ["a"]}))
    with pytest.raises(SystemExit, match="75"):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    assert fake.called("scontrol") == ["scontrol --oneliner show job 12", "scontrol requeue 12_9"]


@pytest.mark.usefixtures("inside")
def test_a_job_that_is_in_the_queue_already_is_left_there(fake, pair) -> None:
    fake(srun=STOPPED, scontrol="echo Job is pending execution for job 12 >&2; exit 1", squeue="", sbatch="exit 1")
    pair.append_submission(Submission(0, "slurm", {"12": ["a"]}))
    with pytest.raises(SystemExit, match="75"):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    assert fake.called("sbatch") == []


@pytest.mark.usefixtures("inside")
def test_a_controller_that_is_away_is_waited_for(fake, pair, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(slurmjob, "OUTAGE_POLL_S", 0.01)
    count = tmp_path / "asked"
    away = f"echo >> {count}; case $(wc -l < {count}) in 1|2|5|6|7) echo connect failure >&2; exit 1;; esac"
    fake(srun=f"{away}\n{STOPPED}", squeue=away, scontrol=away)
    pair.append_submission(Submission(0, "slurm", {"12": ["a"]}))
    with pytest.raises(SystemExit, match="75"):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    called = [line.split()[0] for line in fake.calls.read_text().splitlines()]
    assert called == ["srun", "squeue", "squeue", "srun", "scontrol", "scontrol", "squeue", "squeue", "scontrol"]
    assert set(fake.called("squeue")) == {"squeue --noheader --jobs=12"}
    assert [each.how for each in read_attempts(pair.run_dir("a"))] == ["stopped"]


def test_a_step_that_does_not_come_is_not_waited_for_for_ever(fake, pair, monkeypatch) -> None:
    monkeypatch.setattr(slurmjob, "_EMPTY_STEP_S", 0.1)
    start_timeouts_when(monkeypatch, is_sleep_command)
    fake(srun="exec sleep 600")
    skip_used_step_ids([pair.run_dir("a")], "12_3", 1)
    assert len(fake.called("srun")) == 1


@pytest.mark.usefixtures("inside")
def test_where_that_is_forbidden_a_new_job_is_made(fake, pair, tmp_path) -> None:
    seen = tmp_path / "seen"
    fake(
        srun=STOPPED,
        scontrol=f'test "$1" = requeue && {{ echo disabled >&2; exit 1; }}\n{slurm_config(10)}',
        sbatch=f"env > {seen}; echo Submitted batch job 77",
        squeue="",
    )
    pair.append_submission(Submission(0, "slurm", {"12": ["a"]}))
    with pytest.raises(SystemExit, match="75"):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    assert pair.submissions()[-1].jobs == {"77": ["a"]}
    left = [line for line in seen.read_text().splitlines() if line.startswith(("SLURM_", "SBATCH_"))]
    assert left == ["SLURM_CONF=/etc/slurm.conf"]


@pytest.mark.usefixtures("inside")
def test_a_new_job_takes_only_what_is_left(fake, pair) -> None:
    refused = f'test "$1" = requeue && {{ echo disabled >&2; exit 1; }}\n{slurm_config(10)}'
    fake(scontrol=refused, sbatch="echo Submitted batch job 77", squeue="")
    for name in ("c", "d"):
        pair.run_dir(name).mkdir()
    pair.append_submission(Submission(0, "slurm", {"12": ["a", "b", "c", "d"]}))
    pair.append_submission(Submission(1, "slurm", {"13": ["b"]}))
    (pair.run_dir("c") / "status.json").write_text('{"state": "done"}')
    append_mark(pair.run_dir("d"), CANCELLED)
    SlurmJob([pair.run_dir(name) for name in "abcd"], Resources(), "pmi2").requeue_or_resubmit("12")
    assert pair.submissions()[-1].jobs == {"77": ["a"]}


@pytest.mark.usefixtures("inside")
def test_where_that_is_forbidden_too_the_run_stays_stopped(fake, pair) -> None:
    fake(srun=STOPPED, scontrol="echo disabled >&2; exit 1", sbatch="exit 1", squeue="")
    pair.append_submission(Submission(0, "slurm", {"12": ["a"]}))
    with pytest.raises(RunError):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    assert len(pair.submissions()) == 1
    assert json.loads((pair.run_dir("a") / "status.json").read_text())["state"] == "stopped"


@pytest.mark.usefixtures("inside")
def test_a_job_that_nobody_could_note_notes_itself(fake, pair) -> None:
    fake(srun=DONE, squeue="")
    with pytest.raises(SystemExit, match="0"):
        SlurmJob([pair.run_dir("a")], Resources(), "pmi2")()
    assert [each.jobs for each in pair.submissions()] == [{"12": ["a"]}]
    assert json.loads((pair.run_dir("a") / "status.json").read_text())["state"] == "done"


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize("noted", [True, False])
def test_a_job_leaves_a_run_alone_that_a_newer_one_was_made_for(fake, pair, noted) -> None:
    fake(srun=DONE, squeue="")
    if noted:
        pair.append_submission(Submission(0, "slurm", {"12": ["a", "b"]}))
    pair.append_submission(Submission(1, "slurm", {"13": ["a"]}))
    with pytest.raises(SystemExit, match="0"):
        SlurmJob([pair.run_dir("a"), pair.run_dir("b")], Resources(), "pmi2")()
    assert not (pair.run_dir("a") / "status.json").exists()
    assert json.loads((pair.run_dir("b") / "status.json").read_text())["state"] == "done"


@pytest.mark.parametrize(
    ("keys", "unbound"),
    [({}, True), ({"nodes": 2}, False), ({"gpus_per_rank": 2}, False), ({"sbatch": {"gpu-bind": "closest"}}, False)],
)
def test_ranks_of_a_node_see_each_others_gpus_unless_they_are_bound(keys, unbound) -> None:
    needs = Resources(**{"ranks": 2, "gpus_per_rank": 1, **keys})
    assert needs.ranks_see_node_gpus == unbound
    assert "--gpu-bind=none" not in srun_prefix(needs, "pmix")


def test_ranks_are_started_as_their_needs_say(pair) -> None:
    needs = Resources(ranks=4, nodes=2, cpus_per_rank=3, gpus_per_rank=2)
    job = SlurmJob([pair.run_dir("a")], needs, "pmix")
    line = " ".join(job.command(pair.run_dir("a")))
    for option in ("--ntasks=4", "--nodes=2", "--cpus-per-task=3", "--mpi=pmix", "--gpus-per-task=2"):
        assert option in line
    assert line.endswith(f"{sys.executable} -m structlearn.hpc.rank {pair.run_dir('a')} --progress plain")
    env = job.environment({"SUBMITIT_EXECUTOR": "slurm", "HOME": "/h", "SLURM_JOB_ID": "1"})
    assert env.pop("STRUCTLEARN_GPU_JOB")
    assert env == {"HOME": "/h", "SLURM_JOB_ID": "1", "SLURM_OVERLAP": "1", "OMP_NUM_THREADS": "3"}


def test_a_step_that_does_not_end_is_waited_for_and_then_told(fake, monkeypatch) -> None:
    monkeypatch.setattr(slurmjob, "_STEP_END_S", 1.5)
    monkeypatch.setattr(slurmjob, "time", SimulatedClock())
    fake(scontrol='printf "StepId=12_3.batch UserId=0\\nStepId=12_3.extern UserId=0\\n"')
    assert wait_for_steps("12_3@beta")
    fake(scontrol='printf "StepId=12_3.batch UserId=0\\nStepId=12_3.4 UserId=0\\n"')
    assert not wait_for_steps("12_3")
    assert len(fake.called("scontrol")) > 2
    assert set(fake.called("scontrol")) == {"scontrol --oneliner show step 12_3"}
    fake(scontrol="exit 1")
    assert wait_for_steps("12")


def made(pair, *runs: str, job: str = "12", **needs) -> object:
    """The exit code of a job that makes these runs."""
    pair.append_submission(Submission(0, "slurm", {job: list(runs)}))
    with pytest.raises(SystemExit) as end:
        SlurmJob([pair.run_dir(run) for run in runs], Resources(**needs), "pmi2")()
    return end.value.code


def shown(fields: str) -> str:
    """An scontrol that shows job 12, the last of an array, between a user's texts that look like fields."""
    other = "JobId=120 JobName=s UserId=me(7) JobState=CANCELLED Reason=None RunTime=00:00:01 TimeLimit=UNLIMITED"
    return f"echo '{other}\nJobId=12 JobName=s Reason=x UserId=me(7) {fields} Comment=a Reason=y'"


@pytest.mark.usefixtures("inside")
def test_runs_that_go_well_ask_slurm_nothing(fake, pair) -> None:
    fake(srun=DONE, squeue="", scontrol="")
    assert made(pair, "a", "b") == 0
    assert [line.split()[0] for line in fake.calls.read_text().splitlines()] == ["srun", "srun"]


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize(("error", "starts"), [("Unable to contact slurm controller", 6), ("Invalid MPI type", 3)])
def test_an_srun_that_always_fails_is_given_up(fake, pair, monkeypatch, error, starts) -> None:
    monkeypatch.setattr("structlearn.jobs.ranks.job_controller.RESTART_DELAY_S", 0)
    fake(srun=f"echo srun: error: {error}; exit 1", squeue="", scontrol="")
    assert made(pair, "a") == 1
    assert len(fake.called("srun")) == starts
    assert [error in each.reason for each in read_attempts(pair.run_dir("a"))] == [True] * 3


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize(
    ("fields", "requeued"),
    [
        ("JobState=RUNNING Reason=None", True),
        ("JobState=COMPLETING Reason=TimeLimit", True),
        ("JobState=COMPLETING Reason=None PreemptTime=2026-03-01T09:00:00", True),
        ("JobState=COMPLETING Reason=None PreemptTime=None", False),
        ("JobState=COMPLETING Reason=None", False),
    ],
)
def test_a_job_is_requeued_unless_scancel_has_ended_it(fake, pair, monkeypatch, fields, requeued) -> None:
    monkeypatch.setenv("STRUCTLEARN_JOB_CLUSTER", "beta")
    fake(srun=STOPPED, scontrol=shown(fields))
    assert made(pair, "a", job="12@beta") == 75
    assert ("scontrol requeue 12" in fake.called("scontrol")) == requeued


@pytest.mark.usefixtures("inside")
def test_a_run_that_began_after_slurms_signal_is_stopped_by_its_job(fake, pair, monkeypatch) -> None:
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time()) + 300))
    began = pair.run_dir("b") / "began"
    clock = SimpleNamespace(time=time.time, sleep=time.sleep, monotonic=lambda: 200 * began.exists())
    monkeypatch.setattr("structlearn.jobs.ranks.job_controller.time", clock)
    fake(srun=ranks(f"case $run in */b) touch {began}; exec sleep 200;; esac\n{DONE}"), scontrol="")
    assert made(pair, "a", "b") == 75
    assert [(each.how, each.code) for each in read_attempts(pair.run_dir("b"))] == [("stopped", 138)]
    assert fake.called("scontrol")[-1] == "scontrol requeue 12"


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize(
    ("end", "sbatch", "seconds", "requests"),
    [
        ("1600", {}, 480, 0),
        ("", {}, 3600 - 100 - 120, 0),
        ("soon", {}, 3600 - 100 - 120, 0),
        ("", {"time-min": 5}, 420, 1),
        ("900", {}, 420, 1),
        ("1130", {}, 60, 0),
        ("1080", {}, 40, 0),
    ],
)
def test_the_time_to_train(fake, monkeypatch, capfd, end, sbatch, seconds, requests) -> None:
    fake(scontrol=shown("RunTime=00:01:00 TimeLimit=00:10:00"))
    monkeypatch.setattr(slurmjob, "time", SimpleNamespace(time=lambda: 1000))
    monkeypatch.setattr(slurmjob, "_script_age", lambda: 100)
    monkeypatch.setenv("SLURM_JOB_END_TIME", end)
    assert slurmjob.seconds_to_train(Resources(sbatch=sbatch)) == seconds
    assert len(fake.called("scontrol")) == requests
    assert ("raise resources.timeout_min" in capfd.readouterr().err) == (end == "1080")


@pytest.mark.parametrize("name", ["slurm_script", "another"])
def test_the_clock_starts_with_the_batch_script(tmp_path, monkeypatch, name) -> None:
    (tmp_path / name).write_text("echo; read line")
    pipe, before = subprocess.PIPE, time.clock_gettime(time.CLOCK_BOOTTIME)
    with subprocess.Popen(["/bin/sh", tmp_path / name], stdin=pipe, stdout=pipe) as script:
        script.stdout.readline()
        after = time.clock_gettime(time.CLOCK_BOOTTIME)
        monkeypatch.setattr(os, "getpgrp", lambda: script.pid)
        monkeypatch.setattr(time, "clock_gettime", lambda _: after + 100)
        age = slurmjob._script_age()
    assert before - 1 <= after + 100 - age <= after if name == "slurm_script" else age == 0


@pytest.mark.usefixtures("inside")
@pytest.mark.parametrize(
    ("limit", "more"), [("01:00:00", 0), ("1-01:00:00", 86401), ("UNLIMITED", math.inf), ("Partition_Limit", 0)]
)
def test_a_limit_that_was_raised_is_used(fake, limit, more) -> None:
    fake(scontrol=shown(f"RunTime=00:57:59 TimeLimit={limit}"))
    assert slurmjob.extra_seconds(Resources()) == more
