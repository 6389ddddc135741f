"""The memory of a job, and folders in RAM."""

from pathlib import Path

from structlearn.hpc.machine.job_memory import is_in_memory, job_memory_bytes


def test_the_innermost_mount_decides(tmp_path):
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mounts").write_text("a / ext4 rw\nb /my\\040ram tmpfs rw\nc /my\\040ram/disk xfs rw\n")
    assert [is_in_memory(Path(name), tmp_path) for name in ("/x", "/my ram/x", "/my ram/disk")] == [False, True, False]


def test_the_lowest_limit_counts(tmp_path):
    assert job_memory_bytes({"SLURM_MEM_PER_CPU": "3", "SLURM_CPUS_ON_NODE": "2"}, tmp_path) == 6 << 20
    assert job_memory_bytes({"SLURM_MEM_PER_NODE": "0"}, tmp_path) == job_memory_bytes({}, tmp_path)
    for folder in ("proc/self", "sys/fs/cgroup/job/step"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/job/step\n")
    (tmp_path / "sys/fs/cgroup/job/step/memory.max").write_text("max\n")
    (tmp_path / "sys/fs/cgroup/job/memory.max").write_text("1000\n")
    assert job_memory_bytes({"SLURM_MEM_PER_NODE": "1"}, tmp_path) == 1000
