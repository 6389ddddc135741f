"""The cluster checks of ``doctor``, with small scripts in place of SLURM's commands."""

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
from waiting import is_sleep_command, start_timeouts_when

from structlearn.jobs.clusters.rank_environment import mpi_plugin_for
from structlearn.jobs.doctor import slurm_checks, slurm_partitions
from structlearn.jobs.doctor.machine_checks import Finding

Fakes = Callable[[Mapping[str, str]], dict[str, Finding]]

VERSION = "sinfo --version"
PING = "scontrol ping"
CONFIG = "scontrol show config"
SINFO = "sinfo --noheader*"
PARTITIONS = "scontrol show partition*"
LIST = "srun --mpi=list"
SACCT = "sacct *"
ASSOC = "sacctmgr * show assoc *"
QOS = "sacctmgr * show qos *"

SMALL = {  # as SLURM 22.05 says it, without accounting
    VERSION: "slurm-wlm 22.05.8",
    PING: "Slurmctld(primary) at head is UP",
    CONFIG: """Configuration data as of 2026-11-22T12:01:18
AccountingStorageEnforce = none
AuthInfo                = socket=/run/munge/socket,cred_expire=5
ClusterName             = small
JobRequeue              = 1
JobSubmitPlugins        = (null)
KillWait                = 5 sec
MaxArraySize            = 1001
MaxJobCount             = 20000
PreemptMode             = REQUEUE
PreemptType             = preempt/partition_prio
SlurmctldHost[0]        = head(127.0.0.1)
SlurmctldParameters     = preempt_send_user_signal
TaskPluginParam         = (null type)

Slurmctld(primary) at head is UP
""",
    SINFO: """low|up|1:00:00|1-infinite|0/2/0/2|2|4000|REQUEUE|(null)
main*|up|1:00:00|1-infinite|0/2/0/2|2|4000|OFF|(null)
""",
    PARTITIONS: """PartitionName=main AllowGroups=ALL Default=YES GraceTime=0 Nodes=n[1-2]
PartitionName=low AllowGroups=ALL Default=NO GraceTime=10 Nodes=n[1-2]
""",
    LIST: """MPI plugin types are...
\tpmix
\tnone
\tcray_shasta
\tpmi2
specific pmix plugin versions available: pmix_v4
""",
}

LARGE = {  # a large site's
    VERSION: "slurm 24.11.5",
    PING: "Slurmctld(primary) at ctl1 is UP\nSlurmctld(backup) at ctl2 is UP",
    CONFIG: """Configuration data as of 2026-03-01T09:00:00
AccountingStorageEnforce = associations,limits,qos,safe
AuthInfo                = (null)
ClusterName             = large
JobRequeue              = 0
JobSubmitPlugins        = lua
KillWait                = 30 sec
MaxArraySize            = 10001
MaxJobCount             = 200000
PreemptMode             = GANG,CANCEL
PreemptType             = preempt/qos
SlurmctldParameters     = enable_configless,cloud_dns
""",
    SINFO: """cpu|up|infinite|1-infinite|700/50/10/760|128|256000+|CANCEL|(null)
cpu|up|infinite|1-infinite|10/0/0/10|96|1024000|CANCEL|(null)
gpu|up|2-00:00:00|1-8|60/4/0/64|64|515000|CANCEL|gpu:a100:4(S:0-1),lustre:1
gpu|up|2-00:00:00|1-8|2/0/0/2|64|515000|CANCEL|gpu:h100:8
old|down|1-00:00:00|1|0/0/12/12|16|64000|CANCEL|gpu:2
this line is not one
""",
    PARTITIONS: "PartitionName=gpu MaxNodes=8 GraceTime=60\nPartitionName=cpu GraceTime=0\nnonsense",
    LIST: "MPI plugin types are...\n\tnone\n\tpmix\nspecific pmix plugin versions available: pmix_v3,pmix_v4\n",
    SACCT: "",
    ASSOC: "large|physics|long,normal|500\nlarge|chemistry|normal|\nother|away|normal|3\n",
    QOS: "normal|1000|1-00:00:00\nlong||7-00:00:00\nadmin|1|\n",
}


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fakes:
    """The findings on a cluster whose commands say this, by their command lines; others fail."""

    def findings(said: Mapping[str, str]) -> dict[str, Finding]:
        for command in ("sinfo", "scontrol", "srun", "sacct", "sacctmgr"):
            cases = ""
            for number, (line, text) in enumerate(said.items()):
                name, _, arguments = line.partition(" ")
                if name == command:
                    (tmp_path / f"{command}-{number}").write_text(text)
                    does = text.removeprefix("DO ") if text.startswith("DO ") else f"cat {tmp_path}/{command}-{number}"
                    cases += f"{arguments.replace(' ', chr(92) + ' ')}) {does} ;;\n"
            script = tmp_path / command
            script.write_text(f'#!/bin/sh\ncase "$*" in\n{cases}*) echo "{command}: error: no" >&2; exit 1 ;;\nesac\n')
            script.chmod(0o755)
        monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
        found = list(slurm_checks.check_slurm())
        assert len({each.what for each in found}) == len(found)
        return {each.what: each for each in found}

    monkeypatch.setattr(slurm_checks, "local_mpi_plugin", lambda: "pmi2")
    return findings


def test_a_small_cluster(cluster: Fakes) -> None:
    found = cluster(SMALL)
    assert {each.status for each in found.values()} == {"ok"}
    assert found["slurm"].finding == "slurm-wlm 22.05.8: Slurmctld(primary) at head is UP"
    main, low = found["partition main"].finding, found["partition low"].finding
    assert main == "default; 2 nodes, 2 idle; 2 cores, 3.9 GB, no GPU each; at most 1:00:00"
    assert low.endswith("jobs may be preempted (requeue, 10 s after the notice)")
    assert list(found).index("partition main") < list(found).index("partition low")
    assert found["srun"].finding == "--mpi=cray_shasta, pmi2, pmix, pmix_v4; the MPI library here needs pmi2"
    assert found["arrays"].finding.startswith("up to 1,001 jobs (MaxArraySize)")
    assert found["requeue"].finding == "on by default; a requeued job waits at least 5 s"
    assert "after 5 s (KillWait)" in found["end"].finding
    assert "signalled at once (SIGUSR2)" in found["preemption"].finding
    assert "is not needed (sacct: error: no)" in found["accounting"].finding
    assert found["accounts"].finding == "not known (sacctmgr: error: no)"


def test_a_large_cluster(cluster: Fakes) -> None:
    found = cluster(LARGE)
    assert found["partitions"].remedy == "name one: resources.partition"
    assert found["partition cpu"].finding == (
        "770 nodes, 50 idle, 10 out of service; 96+ cores, 250+ GB, no GPU each; any time; "
        "jobs may be preempted (cancel, 0 s after the notice)"
    )
    assert "64 cores, 502.9 GB, 4 a100 or 8 h100 each; at most 2-00:00:00; at most 8 nodes a job" in (
        found["partition gpu"].finding
    )
    old = found["partition old"]
    assert (old.status, old.finding.endswith("it is down"), "2 GPU each" in old.finding) == ("warn", True, True)
    assert (found["srun"].status, "structlearn[openmpi] uses pmix" in found["srun"].remedy) == ("warn", True)
    assert "up to 10,001 jobs" in found["arrays"].finding
    assert "asked for by every job; a requeued job waits at least 120 s" in found["requeue"].finding
    assert "filter (lua) forbids it, runs resume in new jobs" in found["requeue"].finding
    assert found["preemption"].status == "warn"
    assert "by qos: structlearn retry resumes runs whose jobs were cancelled" in found["preemption"].finding
    assert "gets SIGTERM, and is killed after the partition's grace time and 30 s" in found["preemption"].finding
    assert found["accounting"].finding.startswith("sacct responds")
    assert found["accounts"].finding == (
        "physics, chemistry; QOS long, normal; at most 500 jobs of physics (MaxSubmitJobs); "
        "QOS normal: at most 1,000 jobs of 1-00:00:00; QOS long: at most 7-00:00:00"
    )
    assert "resources.account" in found["accounts"].remedy
    assert "wckey" not in found


@pytest.mark.parametrize(
    ("changes", "what", "status", "words"),
    [
        ({PING: "Slurmctld(primary) at head is DOWN"}, "slurm", "warn", "is DOWN"),
        ({PING: "DO exit 3"}, "slurm", "warn", "exit code 3"),
        ({LIST: "MPI plugin types are...\n\tnone\n"}, "srun", "warn", "no plugin"),
        ({LIST: "DO echo 'srun: fatal' >&2; exit 1"}, "srun", "warn", "srun: fatal"),
        ({SINFO: ""}, "partitions", "warn", "sinfo shows none"),
        ({SINFO: "\x00\xff|||||\n|up|1|1|0/0/0/0|1|1|OFF|x\na|b|c|d|e|f|g|h|i\n"}, "partitions", "warn", "shows none"),
        ({SINFO: "all*|up|1:00|1-infinite|0/0/4/4|8|N/A|OFF|(null)"}, "partition all", "warn", "4 out of service"),
        ({CONFIG: "DO exit 1"}, "configuration", "warn", "exit code 1"),
        ({CONFIG: "garbage\n= =\n"}, "configuration", "warn", "output was not recognized"),
        ({CONFIG: "MaxArraySize = 0"}, "arrays", "warn", "MaxArraySize 0"),
        ({CONFIG: "PreemptType = (null)\nPreemptMode = OFF"}, "preemption", "ok", "never preempted"),
        ({CONFIG: "AccountingStorageEnforce = wckeys"}, "wckey", "warn", "the wckey submitit"),
        ({CONFIG: "AccountingStorageEnforce = associations", ASSOC: ""}, "accounts", "warn", "none is yours"),
        ({PARTITIONS: "DO exit 1"}, "partition low", "ok", "requeue, 0 s"),
    ],
)
def test_a_site_setting_gets_its_status_and_remedy(
    changes: dict[str, str], what: str, status: str, words: str, cluster: Fakes
) -> None:
    one = cluster(SMALL | changes)[what]
    assert one.status == status
    assert words in one.finding
    assert bool(one.remedy) == (status != "ok")


def test_many_partitions_are_not_all_told(cluster: Fakes) -> None:
    lines = "".join(f"p{i}{'*' * (i == 20)}|up|1:00|1-infinite|0/1/0/1|2|4000|OFF|(null)\n" for i in range(30))
    found = cluster(SMALL | {SINFO: lines})
    assert "partition p20" in found
    assert sum(what.startswith("partition ") for what in found) == slurm_checks.MAX_PARTITIONS
    assert "18 more" in found["partitions"].finding


def test_commands_that_hang_hold_up_the_answer_once(cluster: Fakes, monkeypatch: Any) -> None:
    monkeypatch.setattr(slurm_checks, "QUERY_TIMEOUT_S", 1.0)
    start_timeouts_when(monkeypatch, is_sleep_command)
    began = time.monotonic()
    hang = "DO exec sleep 600"
    found = cluster(
        SMALL | {CONFIG: hang, SINFO: hang, PARTITIONS: hang, LIST: hang, SACCT: hang, ASSOC: hang, QOS: hang}
    )
    assert time.monotonic() - began < 60
    for what in ("configuration", "partitions", "srun", "accounts"):
        assert "no response within 1 s" in found[what].finding
    found = cluster(SMALL | {PING: hang})
    assert list(found) == ["slurm"]


def test_without_an_mpi_library_nothing_is_compared(cluster: Fakes, monkeypatch: Any) -> None:
    monkeypatch.setattr(slurm_checks, "local_mpi_plugin", lambda: "")
    assert "MPICH: pmi2" in cluster(SMALL)["srun"].finding


def test_no_slurm_is_no_problem(monkeypatch: Any, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    (found,) = slurm_checks.check_slurm()
    assert (found.what, found.status) == ("slurm", "ok")


@pytest.mark.parametrize(
    ("line", "status", "words"),
    [
        ("server:/home {} nfs4 rw 0 0", "ok", "a network file system (nfs4)"),
        ("mds@tcp:/scratch {} lustre rw 0 0", "ok", "a network file system (lustre)"),
        ("tmpfs {} tmpfs rw 0 0", "warn", "in the memory of this machine"),
        ("/dev/sda1 {} xfs rw 0 0", "ok", "--test-job finds out"),
    ],
)
def test_a_folder_is_judged_by_its_file_system(
    line: str, status: str, words: str, tmp_path: Path, monkeypatch: Any
) -> None:
    real = Path.read_text
    monkeypatch.chdir(tmp_path)

    def mounts(path: Path, **options: Any) -> str:
        text = f"/dev/root / ext4 rw 0 0\n{line.format(Path.cwd())}\n/dev/x /elsewhere btrfs rw 0 0\n"
        return text if path == Path("/proc/self/mounts") else real(path, **options)

    monkeypatch.setattr(Path, "read_text", mounts)
    (found,) = slurm_checks._check_shared_folder()
    assert found.status == status
    assert words in found.finding


def test_a_partition_gives_a_job_so_many_nodes() -> None:
    text = "a*|up|1:00|1-infinite|1/2/1/4|2|4000|OFF|(null)\nb|up|1:00|1|0/9/0/9|2|4000|OFF|(null)"
    assert [(each.name, each.usable_nodes) for each in slurm_partitions.parse_partitions(text)] == [("a", 3), ("b", 1)]


PLUGINS = "\tcray_shasta\n\tpmi2\n\tpmix\n"
VERSIONS = "specific pmix plugin versions available: pmix_v3,pmix_v4\n"
LISTS = {
    "20.11, 21.08": r"DO printf 'srun: %s\n' 'MPI types are...' cray_shasta none pmi2 pmix pmix_v3 pmix_v4 >&2",
    "22.05, 23.02": f"MPI plugin types are...\n{PLUGINS}\tnone\n{VERSIONS}",
    "23.11 to 26.05": f"MPI plugin types are...\n\tnone\n{PLUGINS}{VERSIONS}",
}


@pytest.mark.parametrize("versions", LISTS)
def test_the_plugins_of_each_version_are_read(versions: str, cluster: Fakes) -> None:
    found = cluster(SMALL | {LIST: LISTS[versions]})["srun"]
    assert found.finding == "--mpi=cray_shasta, pmi2, pmix, pmix_v3, pmix_v4; the MPI library here needs pmi2"


@pytest.mark.parametrize(("version", "takes"), [("8.1.25.17", "cray_shasta"), ("7.7.14", "pmi2")])
def test_the_mpich_of_cray_takes_its_own_plugin(version: str, takes: str) -> None:
    assert mpi_plugin_for(f"MPI VERSION    : CRAY MPICH version {version} (ANL base 3.4a2)") == takes


@pytest.mark.parametrize(
    ("lines", "asked_for"),
    [
        ("SlurmctldParameters = (null)", "SlurmctldParameters=preempt_send_user_signal"),
        ("PreemptParameters = (null)", "PreemptParameters=send_user_signal"),
        ("PreemptParameters = strict_order,Send_User_Signal", ""),
        ("PreemptParameters = (null)\nSlurmctldParameters = preempt_send_user_signal", ""),
    ],
)
def test_the_signal_at_preemption_is_known_by_both_names(lines: str, asked_for: str, cluster: Fakes) -> None:
    found = cluster(SMALL | {CONFIG: f"PreemptType = preempt/qos\nPreemptMode = REQUEUE\n{lines}"})["preemption"]
    assert found.remedy.rpartition(" ")[2] == asked_for
    assert ("signalled at once" in found.finding) == (not asked_for)


def test_cpus_that_are_not_whole_cores_are_told(cluster: Fakes) -> None:
    nodes = [("halves*", "8 1:4:2"), ("whole", "4 1:4:2"), ("mixed", "8 2:4:1"), ("mixed", "32 2:4:4")]
    lines = "".join(f"{name}|up|1:00|1|0/1/0/1|{cpus}|4000|OFF|(null)\n" for name, cpus in nodes)
    found = cluster(SMALL | {SINFO: lines})
    assert "8 CPUs (2 to a core)" in found["partition halves"].finding
    assert "4 cores" in found["partition whole"].finding
    assert found["hyperthreading"].finding.startswith("in halves, mixed, resources.cpus_per_rank counts")
    assert "{threads-per-core: 1}" in found["hyperthreading"].remedy
    assert "hyperthreading" not in cluster(SMALL)


def test_the_lower_limit_of_arrays_is_told(cluster: Fakes) -> None:
    found = cluster(SMALL | {CONFIG: "MaxArraySize = 100001\nSchedulerParameters = defer,max_array_tasks=500"})
    assert found["arrays"].finding.startswith("up to 500 jobs (max_array_tasks)")


@pytest.mark.parametrize(("named", "asked"), [("", "alpha"), ("beta,alpha", "beta"), ("all", "alpha")])
def test_one_of_several_clusters_is_asked(named: str, asked: str, cluster: Fakes, monkeypatch: Any) -> None:
    monkeypatch.setenv("SLURM_CLUSTERS", named)
    said = {CONFIG: "DO echo ClusterName = ${SLURM_CLUSTERS:-alpha}", "sacctmgr * show clusters *": "alpha|a\nbeta|b\n"}
    assert cluster(SMALL | said)["clusters"].finding == f"alpha, beta; these lines are about {asked}"
