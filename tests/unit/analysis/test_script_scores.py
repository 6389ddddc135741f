"""A script counts with the scores of one epoch or of its end, however it logs, in `status` as in `paper`."""

import json
import math

import h5py
import pytest
import yaml
from script_attempts import attempt, make_run

import structlearn
from structlearn.analysis import load, paper
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.script_scores import select_best_scores
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.script.protocol import ScriptLog
from structlearn.hpc.script.script_record import ScriptRecord
from structlearn.jobs.clusters.run_watcher import open_watcher
from structlearn.jobs.scripts.launch_file import ScriptLaunch
from structlearn.jobs.sweep.file.resources import Resources
from structlearn.jobs.sweep.state.run_states import derive_run_state
from structlearn.jobs.sweep.state.shown_scores import format_run_score, judged_test_metric
from structlearn.jobs.sweep.state.sweep_folder import PlannedRun

VALID, TEST = "valid_accuracy", "test_accuracy"
CURVE, EARLY = (0.7, 0.8, 0.9, 0.85), (0.9, 0.8, 0.7, 0.6)
FIRST, FINAL = {TEST: 0.3}, {TEST: 0.88}


def training(curve=CURVE, tested=(), axes=("epoch",)):
    """Return a row for each epoch. The test score of the epoch n is 0.4 + n / 100."""
    return [
        {axis: epoch * (10 if axis == "step" else 1) for axis in axes}
        | {VALID: score}
        | ({TEST: 0.4 + epoch / 100} if epoch in tested else {})
        for epoch, score in enumerate(curve, 1)
    ]


def finish_script(run_dir, rows, monitor=VALID, answer="", seed=0):
    make_run(run_dir, yaml.safe_dump({"command": "python train.py", "run_dir": str(run_dir), "seed": seed}))
    ScriptLaunch(["true"], ".", answer=answer).write(run_dir)
    attempt(run_dir, lambda: [structlearn.job().log(row) for row in rows])
    record = ScriptRecord(ScriptLog(run_dir), monitor, answer=answer)
    record.write(run_dir, run_id=run_dir.name, world_size=1, state="done", ended_by="exit")
    (run_dir / "status.json").write_text(json.dumps({"state": "done", **record.status_entries()}))


BOTH = ("epoch", "step")
SCRIPTS = {
    "each epoch": (training(tested=range(5)), 0.43),
    "on improvement": (training(tested=(1, 2, 3)), 0.43),
    "every second epoch": (training(tested=(2, 4)), 0.44),
    "neither best nor last": (training(tested=(2,)), None),
    "after the best, before the last": (training(EARLY, tested=(3,)), None),
    "only at the end": ([*training(), FINAL], 0.88),
    "before and after": ([{"epoch": 0, VALID: 0.3, **FIRST}, *training(), FINAL], 0.88),
    "only before": ([FIRST, *training()], None),
    "before a best first epoch": ([FIRST, *training(EARLY), FINAL], 0.88),
    "the same without numbers": ([FIRST, *training(EARLY, axes=()), FINAL], 0.88),
    "after a size": ([{"width": 7}, FIRST, *training(EARLY, axes=()), FINAL], 0.88),
    "in two calls": ([{"test_loss": 2}, FIRST, *training(EARLY, axes=()), {"test_loss": 0.2}, FINAL], 0.88),
    "numbered like the first epoch": ([{"epoch": 1, **FIRST}, *training(EARLY), FINAL], 0.88),
    "only before a best first epoch": ([FIRST, *training(EARLY)], None),
    "first in the only epoch": ([{TEST: 0.41}, {VALID: 0.9}], 0.41),
    "validated before steps": ([{VALID: 0.3, **FIRST}, *training(tested=range(5), axes=["step"])], 0.43),
    "the same with a final test": ([{"epoch": 0, VALID: 0.3, **FIRST}, *training(axes=["step"]), FINAL], 0.88),
    "the same with one epoch": ([FIRST, {VALID: 0.9}, FINAL], 0.88),
    "first in each epoch": ([{TEST: 0.41}, {VALID: 0.9}, {TEST: 0.42}, {VALID: 0.8}], 0.41),
    "by step, before and after": ([FIRST, *training(axes=["step"]), FINAL], 0.88),
    "by step, too early": (training(tested=(2,), axes=["step"]), None),
    "only at step 0": ([{"step": 0, **FIRST}, *training()], None),
    "at the best epoch's step": ([*training(axes=BOTH), {"step": 30, TEST: 0.43}, {"step": 40, **FINAL}], 0.43),
    "at an earlier epoch's step": ([*training(axes=BOTH), {"step": 20, **FIRST}], None),
}


@pytest.mark.parametrize("script", SCRIPTS)
def test_status_and_analysis_take_a_test_score_from_the_best_epoch_or_the_end(tmp_path, script):
    rows, tested = SCRIPTS[script]
    finish_script(tmp_path, rows)
    run = select_best_scores(load(tmp_path)).runs.iloc[0]
    assert [run[VALID], run[TEST]] == pytest.approx([0.9, tested or math.nan], nan_ok=True)
    (state,) = open_watcher(tmp_path).poll().states
    assert [state.metrics[VALID], state.metrics[TEST]] == pytest.approx([0.9, tested])


def test_a_value_of_any_name_that_is_logged_before_and_after_counts_as_of_the_end(tmp_path):
    before = {"epoch": 0, "ood_loss": 3, "hellaswag": 0.3, "test_size": 500}
    finish_script(tmp_path, [before, *training(), {"ood_loss": 0.2, "hellaswag": 0.88}])
    run = select_best_scores(load(tmp_path)).runs.iloc[0]
    assert [run["ood_loss"], run["hellaswag"], run["test_size"]] == pytest.approx([0.2, 0.88, 500])
    assert any("end of training" in note.text for note in build_table(load_comparison(tmp_path), "ood_loss").notes)


@pytest.mark.parametrize(("tested", "expected"), [((3, 4), 0.44), ((3,), math.nan)])
def test_the_last_epoch_takes_no_earlier_test_score_but_keeps_a_size(tmp_path, tested, expected):
    finish_script(tmp_path, [{"width": 7}, *training(tested=tested)], answer="last")
    run = select_best_scores(load(tmp_path)).runs.iloc[0]
    assert [run[VALID], run[TEST], run["width"]] == pytest.approx([0.85, expected, 7], nan_ok=True)


@pytest.mark.parametrize("monitor", ["val/acc", ""])
def test_status_shows_a_scripts_own_names_and_units(tmp_path, monitor):
    finish_script(tmp_path, [{"val/acc": score, TEST: score - 1} for score in (60, 90, 70)], monitor)
    (state,) = open_watcher(tmp_path).poll().states
    assert [format_run_score(state, name) for name in ("val/acc", judged_test_metric(state))] == ["90.00", "89.00"]


@pytest.mark.parametrize(
    ("scripts", "score", "names_best", "names_end"),
    [
        (["each epoch", "on improvement"], TEST, True, False),
        (["only at the end", "before and after"], TEST, False, True),
        (["only at the end", "before and after"], VALID, True, False),
        (["only at the end", "before and after"], f"{VALID},{TEST}", True, True),
        (["each epoch", "every second epoch"], TEST, True, True),
    ],
)
def test_the_caption_names_the_models_of_the_scores_that_it_shows(tmp_path, scripts, score, names_best, names_end):
    for seed, script in enumerate(scripts):
        finish_script(tmp_path / str(seed), SCRIPTS[script][0], seed=seed)
    caption = " ".join(note.text for note in build_table(load_comparison(tmp_path), score).notes)
    assert ("best epoch" in caption, "end of training" in caption) == (names_best, names_end)


def test_paper_names_the_runs_whose_test_score_it_leaves_out(tmp_path, caplog):
    finish_script(tmp_path / "untested", SCRIPTS["only before"][0])
    paper.table(tmp_path)
    assert "untested" in caplog.text


@pytest.mark.parametrize(("monitor", "failed"), [("valid_auroc", ""), ("valid_loss", "chance")])
def test_a_stored_verdict_of_chance_counts_only_if_its_monitor_cannot_contradict_it(
    tmp_path, write_run, monitor, failed
):
    write_run(tmp_path / "run")
    verdict = {"state": "done", "failed": "chance", "monitor": monitor}
    with h5py.File(tmp_path / "run" / "record.h5", "r+") as file:
        file.attrs.update(verdict)
    run = load(tmp_path).runs.iloc[0]
    assert (run["failed"], run["averaged"]) == (failed, not failed)
    planned = PlannedRun("run", "", Resources())
    (tmp_path / "run" / "status.json").write_text(json.dumps(verdict))
    assert derive_run_state(planned, "", read_status(tmp_path / "run"), [], None, known=True, now=0).failed == failed
