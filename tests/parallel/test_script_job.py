"""`structlearn.job()` on two ranks: they stop together, and each resumes with its own state."""

from pathlib import Path

import pytest
from script_attempts import attempt, make_run, tables

import structlearn
from structlearn.hpc.run_folder import complete_checkpoints
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.script.protocol import ScriptLog, begin_attempt

pytestmark = [pytest.mark.parallel, pytest.mark.slow]
PROGRAM = str(Path(__file__).parent / "programs" / "script_job.py")


@pytest.fixture
def start(ranks):
    def run(run_dir, kind, *arguments, rung=0):
        ended = ranks(2, PROGRAM, kind, *arguments, env=begin_attempt(make_run(run_dir), rung))
        assert "Traceback" not in ended.stderr, ended.stderr
        return ScriptLog(run_dir).stop_reason(ended.returncode) or ended.returncode

    return run


@pytest.mark.device_ci(only=["ddp"])
@pytest.mark.parametrize("kind", ["ddp", "mpi", "files"])
def test_a_signal_to_one_rank_stops_all_and_they_resume_with_the_same_bits(tmp_path, start, kind):
    whole, run = tmp_path / "whole", tmp_path / "run"
    assert start(whole, kind) == 0
    assert (start(run, kind, "1"), len(tables(run)[0])) == ("signal", 3)
    assert (start(run, kind, rung=4), len(tables(run)[0])) == ("rung", 4)
    assert start(run, kind) == 0
    results = [[(folder / f"result-{rank}").read_text() for rank in (0, 1)] for folder in (whole, run)]
    assert results[0] == results[1]
    assert results[0][0] != results[0][1]
    assert tables(run) == tables(whole)
    assert {row["rank"] for row in tables(run)[0]} == {0}
    sizes = {path.name: path.stat().st_size for path in max(complete_checkpoints(run)).iterdir()}
    assert (sizes["rank-0001.h5"] < sizes["shared.h5"] / 3) == (kind == "ddp")  # replicas are stored once
    with pytest.raises(RunError, match=r"written by 2 rank\(s\), but now there are 1"):
        attempt(run, lambda: structlearn.job().load())


def test_ranks_that_only_log_end_after_their_rung(tmp_path, start):
    assert start(tmp_path, "only_logs", rung=2) == "rung"
    assert not list(tmp_path.glob("result-*"))
