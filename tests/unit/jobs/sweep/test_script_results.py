"""Halving and searches count a finished script with the same value as the report."""

import json
import math

import pytest
from script_attempts import attempt

import structlearn
from structlearn.hpc.files.record_reader import read_record
from structlearn.hpc.script.protocol import ScriptLog
from structlearn.hpc.script.script_record import ScriptRecord
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.sweep.file.halving_rule import Halving
from structlearn.jobs.sweep.search.halving.promotion import Trial
from structlearn.jobs.sweep.search.halving.state import HalvingState
from structlearn.jobs.sweep.search.results import Objective, mean_result, read_progress
from structlearn.jobs.sweep.search.tpe.sampler import Result
from structlearn.jobs.sweep.search.tpe.state import SearchState
from structlearn.jobs.sweep.search.tuning import cell
from structlearn.jobs.sweep.state.run_states import RunStatus
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder


@pytest.mark.parametrize(
    ("name", "mode", "answer", "last", "result"),
    [
        ("val/loss", "min", "", 0.5, 0.2),
        ("val/loss", "min", "last", 0.5, 0.5),
        ("val/loss", "min", "", math.nan, None),
        ("reward", "max", "", 0.5, 0.5),
        ("reward", "max", "best", 0.5, 0.6),
    ],
)
def test_the_result_of_a_finished_script(tmp_path, name, mode, answer, last, result):
    folder = SweepFolder(tmp_path)
    run_dir = folder.run_dir("run")
    attempt(run_dir, lambda: [structlearn.job().log({name: value}) for value in (0.6, 0.2, last)])
    ScriptLaunch(["true"], ".", answer=answer).write(run_dir)
    record = ScriptRecord(ScriptLog(run_dir), name, mode)
    record.write(run_dir, run_id="run", world_size=1, state="done")
    (run_dir / "status.json").write_text(json.dumps({"state": "done", **record.status_entries()}))

    if not answer:  # the record is written with the answer that the name implies
        assert read_record(run_dir / "record.h5").attributes["answer_epoch"] == (2 if result == 0.2 else 3)

    objective = Objective(name, mode)
    assert objective.read_result(read_progress(run_dir)).score == (result and objective.signed(result))
    trial = Trial("run", "setting", 9)
    HalvingState(folder, Halving(metric=name, mode=mode)).refresh_trial(trial)
    assert [score and score[0] for score in trial.scores] == [0.6, result]

    # The files of a begun sweep hold the last value.
    stored = {"id": "run", "setting": "setting", "epochs": 9, "epoch": 3, "done": True, "scores": [[0.6, 0], [last, 0]]}
    folder.metadata.mkdir()
    rule = {"metric": name, "mode": mode}
    folder.halving_file.write_text(json.dumps({"rule": rule, "parallel": {}, "trials": [stored]}))
    halving = HalvingState.read(folder)
    halving.refresh_changed([RunStatus("run", "", "done", epoch=3)])
    assert halving.trials["run"].scores == trial.scores
    SearchState(
        folder, True, "", {}, None, "", {}, 0, 1, objective, False, results={"run": Result("done", 3, 9)}
    ).save()
    folder.search_file.write_text(folder.search_file.read_text().replace(',"follows_answer":true', ""))
    assert SearchState.read(folder).results == {"run": objective.read_result(read_progress(run_dir))}


def test_a_record_that_cannot_be_read_decides_no_search(tmp_path):
    folder = SweepFolder(tmp_path)
    run_dir = folder.run_dir("run")
    run_dir.mkdir()
    (run_dir / "status.json").write_text(json.dumps({"state": "done", "epoch": 3}))
    (run_dir / "record.h5").write_text("damaged")
    result = Objective("valid_loss", "min").read_result(read_progress(run_dir))
    assert (result.state, mean_result([result, Result("done", 3, 0.5)]).state) == ("unread", "open")
    trial = cell.Trial({}, 0, ["run"], "done", 0.5)
    cell.Cell("A", "A", {}, {}, objective="valid_loss", mode="min").read_trial(
        trial, lambda _: read_progress(run_dir), {}
    )
    assert (trial.state, trial.score) == ("open", None)
