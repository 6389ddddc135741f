"""A rank that hangs is named, with the line where it stands."""

import shutil
from pathlib import Path

import pytest

pytestmark = [pytest.mark.parallel, pytest.mark.slow]


@pytest.mark.parametrize(
    ("place", "rank", "activity"), [("data", 0, "reading the data"), ("evaluation", 2, "evaluating")]
)
def test_only_the_rank_that_hangs_is_named(place, rank, activity, train, tmp_path):
    shutil.copy(Path(__file__).parents[1] / "support" / "misbehaving.py", tmp_path)
    done = train(
        *("--ranks", "3", "--epochs", "1", "--data.name", "misbehaving:Samples", "--model.name", "misbehaving:Model"),
        *("--data.batch_size", "8", "--compute.deadline_s", "15"),
        env={"MISBEHAVE": f"hang {place} {rank}"},
    )
    assert done.returncode == 1
    first, second, third = done.stderr.partition(f"No response from rank {rank}. Last heartbeats:\n")[2].split("\n")[:3]
    assert first.startswith(f"  rank {rank} ")
    assert f"now {activity} (misbehaving.py, line " in first
    assert second.endswith("now waiting for other ranks")
    assert third.endswith("now waiting for other ranks")
