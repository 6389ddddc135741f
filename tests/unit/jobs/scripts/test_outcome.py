"""The first unusual exit, and what the script has said, decide how an attempt has ended."""

import pytest
from script_attempts import make_run

from structlearn.hpc.script.protocol import ScriptLog, append_entries, begin_attempt
from structlearn.jobs.scripts.outcome import RankExit, decide_outcome

OWN, TOLD = False, True


@pytest.mark.parametrize(
    ("exits", "event", "stopping", "expected"),
    [
        ([(0, OWN), (0, OWN)], None, False, ("done", 0, "exit")),
        ([(0, OWN), (0, OWN)], None, True, ("done", 0, "exit")),
        ([(0, OWN), (0, TOLD)], None, True, ("stopped", 75, "signal")),
        ([(0, OWN), (0, OWN)], ("told", "signal"), True, ("stopped", 75, "signal")),
        ([(75, TOLD), (1, TOLD)], None, True, ("stopped", 75, "signal")),
        ([], None, True, ("stopped", 75, "signal")),
        ([(75, OWN), (1, OWN)], None, False, ("stopped", 75, "request")),
        ([(75, OWN), (-15, TOLD)], None, True, ("stopped", 75, "request")),
        ([(0, OWN), (0, OWN)], ("exit", "signal"), False, ("stopped", 75, "request")),
        ([(1, OWN)], ("exit", "rung"), False, ("stopped", 0, "rung")),
        ([(2, OWN), (75, TOLD)], None, True, ("failed", 2, "")),
        ([(0, OWN), (-9, OWN)], None, False, ("failed", 137, "")),
        ([(0, OWN)], None, False, None),
    ],
)
def test_the_outcome_of_two_ranks(tmp_path, exits, event, stopping, expected):
    begin_attempt(make_run(tmp_path))
    append_entries(tmp_path, [{"event": event[0], "reason": event[1]}] if event else [])
    ranks = [RankExit(rank, code, rank, interrupted, []) for rank, (code, interrupted) in enumerate(exits)]
    outcome = decide_outcome(ranks, 2, ScriptLog(tmp_path), stopping=stopping)
    assert (outcome and (outcome.state, outcome.code, outcome.ended_by)) == expected
