"""A value that a climb has chosen, and that the user's code refuses, is a bound. Other failures hold the cell."""

import json
import random
import shutil

import pytest

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.recovery.abort import abort_all_ranks
from structlearn.hpc.run_folder import read_status, write_final_status
from structlearn.hpc.runtime.errors import ConfigError, RankTimeoutError
from structlearn.hpc.script.protocol import ScriptLog
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.ranks.job_controller import conclude_attempt
from structlearn.jobs.scripts.outcome import RankExit, decide_outcome
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.attempts import Attempt, append_attempt
from tests.support.study_lab import Lab

CLIMB = {"variants": {"SGD": {"optimizer.lr": 0.0125, "tune": ["optimizer.lr"]}}, "seeds": 1}
"""Its best rate is 0.1."""


class RefusingLab(Lab):
    """As with ``--cluster debug``, no job restarts a failed run."""

    refuses, raised = staticmethod(lambda rate, _: rate > 0.03), True

    def _train(self, run_dir, rung):
        rate = yaml_io.load_yaml(run_dir / "config.yaml")["optimizer"]["lr"]
        if not self.refuses(rate, self.starts[run_dir.name]):
            super()._train(run_dir, rung)
            return
        self.starts[run_dir.name] += 1
        write_final_status(run_dir, "failed", f"no {rate}", 1, raised=self.raised)
        attempt = Attempt("debug-0", 0, 0, 1, "")
        append_attempt(run_dir, conclude_attempt(run_dir, attempt, stop_requested=False, last_output=""))

    @property
    def cell(self):
        return Study.read(self.folder).cells[0]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return RefusingLab(tmp_path, monkeypatch)


@pytest.mark.parametrize("order", range(3))
def test_a_refused_value_is_a_reported_bound_in_any_order(lab, capsys, order):
    lab.send(**CLIMB)
    choose = random.Random(order).choice
    while lab.jobs:
        lab.step(choose(list(lab.jobs)))
    (edge,) = lab.cell.edge_facts
    assert (edge.kind, edge.value, edge.numbers, edge.error) == ("refused", 0.025, [0.0354], "no 0.0354")
    assert lab.runs() == [("SGD", 0.025, 0)]
    (cell,) = lab.status(capsys, as_json=True)["tuning"]["cells"]
    assert ([trial["error"] for trial in cell["refused"]], cell["failed"]) == (["no 0.05", "no 0.0354"], [])
    assert "no 0.05" in lab.status(capsys)
    assert collect_sweep(lab.folder.path, None, as_json=True) == 0


@pytest.mark.parametrize(
    ("refuses", "raised", "sweep"),
    [
        (lambda rate, _: rate > 0.03, False, CLIMB),
        (lambda rate, _: rate == 0.0125, True, CLIMB),
        (lambda *_: True, True, CLIMB),
        (lambda rate, _: rate == 1, True, {}),
    ],
    ids=["killed", "start", "all", "listed"],
)
def test_other_failures_hold_the_cell(lab, capsys, refuses, raised, sweep):
    lab.refuses, lab.raised = refuses, raised
    lab.send(**sweep)
    lab.finish()
    assert (lab.cell.decided, set(lab.starts.values())) == (False, {1})
    assert lab.status(capsys, as_json=True)["tuning"]["cells"][0]["failed"]


def test_a_single_error_is_no_bound(lab):
    lab.refuses = lambda rate, starts: rate == 0.05 and not starts
    lab.send(**CLIMB)
    assert (lab.finish().keys(), lab.runs()) == ({"done"}, [("SGD", 0.1, 0)])


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_bound_stays_until_a_retry_lifts_it(lab, is_purged):
    lab.send(**CLIMB)
    lab.finish()
    before, failed = lab.cell, lab.failed()
    assert failed
    for run in failed if is_purged else ():
        shutil.rmtree(lab.folder.run_dir(run))
    lab.retry()
    lab.send(**CLIMB)
    assert (lab.jobs, lab.cell) == ({}, before)
    lab.retry(failed=True)
    lab.send(**CLIMB)
    assert lab.runs() == [("SGD", 0.025, 0)]
    lab.finish()
    assert (lab.cell, lab.starts[before.final[0]]) == (before, 1)
    lab.refuses = lambda *_: False
    lab.retry(failed=True)
    assert (lab.finish().keys(), lab.runs(), lab.cell.edges) == ({"done"}, [("SGD", 0.1, 0)], [])


def caused_by(cause):
    error = ConfigError("its constructor fails")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (AssertionError(), True),
        (caused_by(ValueError()), True),
        (MemoryError(), True),
        (caused_by(FileNotFoundError()), False),
        (ConfigError("no data"), False),
        (ImportError(), False),
        (RankTimeoutError("rank 1"), False),
    ],
)
def test_a_rank_records_whether_its_code_has_raised(tmp_path, monkeypatch, error, raised):
    monkeypatch.setattr(SingleProcess, "abort", lambda *_: None)
    abort_all_ranks(error, Config(run_dir=str(tmp_path)), SingleProcess(), holding=True)
    assert read_status(tmp_path)["raised"] is raised
    write_final_status(tmp_path, "failed", "its node is lost", 1)
    assert json.loads((tmp_path / "status.json").read_text())["raised"] is False


@pytest.mark.parametrize(("code", "raised"), [(1, True), (2, True), (127, False), (137, False), (-9, False)])
def test_a_script_records_whether_it_has_exited_by_itself(tmp_path, code, raised):
    exits = [RankExit(0, code, 0, interrupted=False, lines=[])]
    assert decide_outcome(exits, 1, ScriptLog(tmp_path), stopping=False).failure["raised"] is raised
