"""CPU and GPU slots: never oversubscribed, acquired all at once, and released when their holder dies."""

import os
import subprocess
import sys

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters import local_slots as module
from structlearn.jobs.clusters.local_slots import (
    FOLDER_VARIABLE,
    SlotCount,
    SlotPool,
    is_file_locked,
    leaves_enough,
    try_lock_file,
    visible_gpus,
)

TAKES = """
import sys
from structlearn.jobs.clusters.local_slots import SlotCount, SlotPool
tokens = SlotPool()
with tokens.locked():
    print("got" if tokens.acquire(SlotCount(int(sys.argv[1]), 0)) else "none", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def tokens(tmp_path, monkeypatch) -> SlotPool:
    """Those of a machine of three cores and two GPUs."""
    monkeypatch.setattr(module, "usable_cores", lambda: ["0", "1", "5"])
    monkeypatch.setattr(module, "visible_gpus", lambda: ["1", "GPU-a/2"])
    return SlotPool(tmp_path / "machine")


def test_a_job_gets_all_that_it_needs_or_nothing(tokens) -> None:
    with tokens.locked():
        first = tokens.acquire(SlotCount(2, 1))
        assert (first.cpus, first.gpus) == (("0", "1"), ("1",))
        assert tokens.acquire(SlotCount(2, 1)) is None
        assert tokens.acquire(SlotCount(1, 2)) is None
        second = tokens.acquire(SlotCount(1, 1))  # what the others did not get is still there
        assert (second.cpus, second.gpus) == (("5",), ("GPU-a/2",))
        first.close()
        assert tokens.acquire(SlotCount(3, 0)) is None
        third = tokens.acquire(SlotCount(2, 1))
        assert (third.cpus, third.gpus) == (("0", "1"), ("1",))
        second.close()
        third.close()


def test_a_job_leaves_what_others_wait_for(tokens) -> None:
    with tokens.locked():
        assert tokens.acquire(SlotCount(1, 0), [SlotCount(3, 0)]) is None
        assert tokens.acquire(SlotCount(2, 0), [SlotCount(1, 2)]).cpus == ("0", "1")


def test_the_kernel_gives_back_what_was_held_by_a_process_that_is_killed(tmp_path, monkeypatch, cold) -> None:
    monkeypatch.setattr(module, "usable_cores", lambda: [str(core) for core in sorted(os.sched_getaffinity(0))])
    all_of_them = len(module.usable_cores())
    tokens = SlotPool(tmp_path)

    def other(cpus: int) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-c", TAKES, str(cpus)], env=cold | {FOLDER_VARIABLE: str(tmp_path)}, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip

    with other(all_of_them) as child:
        assert child.stdout.readline() == "got\n"
        with tokens.locked():
            assert tokens.acquire(SlotCount(1, 0)) is None
        child.kill()
    with tokens.locked():
        taken = tokens.acquire(SlotCount(1, 0))
    assert taken is not None
    with other(all_of_them) as child:
        assert child.stdout.readline() == "none\n"
        child.kill()
    taken.close()


def test_one_process_at_a_time(tokens) -> None:
    refused = pytest.raises(RunError, match=r"lock: held by another process for 0\.05 s; find it")
    with tokens.locked(), refused, tokens.locked(0.05):
        pass
    with tokens.locked(0):
        pass


def test_what_is_held_is_seen(tmp_path) -> None:
    assert not is_file_locked(tmp_path / "a")
    descriptor = try_lock_file(tmp_path / "a")
    assert is_file_locked(tmp_path / "a")
    assert try_lock_file(tmp_path / "a") is None
    os.close(descriptor)
    assert not is_file_locked(tmp_path / "a")


def test_tokens_of_somebody_else_are_not_used(tmp_path, monkeypatch) -> None:
    mine = tmp_path / "mine"
    assert SlotPool(mine).path.stat().st_mode & 0o777 == 0o700
    mine.chmod(0o755)
    with pytest.raises(RunError, match=r"mine: is accessible to other users \(mode 755\); chmod 700 it"):
        SlotPool(mine)
    (tmp_path / "link").symlink_to(mine)
    with pytest.raises(RunError, match=r"link: not a folder owned by this user, so it .*; remove it, or name"):
        SlotPool(tmp_path / "link")
    (tmp_path / "file").touch()
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "file"))
    with pytest.raises(RunError, match=r"file: cannot create this folder \(File exists\); .* with STRUCTLEARN_LOCAL"):
        SlotPool()
    mine.chmod(0o700)
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    with pytest.raises(RunError, match="not a folder owned by this user"):
        SlotPool(mine)
    monkeypatch.delenv(FOLDER_VARIABLE)
    monkeypatch.setattr(module.Path, "mkdir", lambda *_, **__: None)
    with pytest.raises(RunError, match="/tmp/structlearn-12345: cannot create this folder"):
        SlotPool()


@pytest.mark.parametrize(
    ("visible", "names"),
    [(None, ["0", "1", "2"]), ("2,0", ["2", "0"]), ("", []), ("1,-1,0", ["1"]), (" GPU-a , GPU-b", ["GPU-a", "GPU-b"])],
)
def test_gpus_are_named_as_the_driver_is_told(visible, names, monkeypatch) -> None:
    monkeypatch.setattr("pathlib.Path.glob", lambda *_: iter(range(3)))
    assert visible_gpus({} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}) == names


NEEDS = st.builds(SlotCount, st.integers(0, 6), st.integers(0, 3)).filter(lambda need: need.cpus + need.gpus > 0)


@settings(deadline=None)
@given(st.lists(st.tuples(NEEDS, st.integers(1, 9)), max_size=20), st.randoms(use_true_random=False))
def test_every_job_starts_and_none_is_overtaken_for_ever(jobs, random) -> None:
    """Jobs that come in this order; in each round some end, and those that wait ask in any order."""
    most, waiting, running, rounds = SlotCount(6, 3), dict(enumerate(jobs)), dict[int, tuple[SlotCount, int]](), 0
    while waiting:
        oldest = min(waiting)
        for number in random.sample(sorted(waiting), len(waiting)):
            need, lasts = waiting[number]
            free = SlotCount(
                most.cpus - sum(each.cpus for each, _ in running.values()),
                most.gpus - sum(each.gpus for each, _ in running.values()),
            )
            if leaves_enough(free, need, [waiting[other][0] for other in waiting if other < number]):
                assert need.cpus <= free.cpus
                assert need.gpus <= free.gpus
                running[number] = waiting.pop(number)[0], lasts
        running = {number: (need, left - 1) for number, (need, left) in running.items() if left > 1}
        rounds = rounds + 1 if oldest in waiting else 0
        assert rounds <= 9  # as long as those run that ran when it became the oldest


def test_gpus_under_rocm_are_named_by_its_own_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("structlearn.hpc.machine.gpus.torch_gpu_platform", lambda: "hip")
    monkeypatch.setattr("structlearn.hpc.machine.gpus._count_amd_gpus", lambda: 4)
    assert visible_gpus({"HIP_VISIBLE_DEVICES": "2,3", "CUDA_VISIBLE_DEVICES": "0"}) == ["2", "3"]
