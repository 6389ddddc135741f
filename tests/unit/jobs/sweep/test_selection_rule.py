"""After a change of `answer` or `monitor`, a sweep has the results of a fresh folder, or says which runs do not."""

import json
import os
import shutil
import sys
from contextlib import nullcontext
from pathlib import Path

import h5py
import pandas as pd
import pytest
import torch

import structlearn
from structlearn import analysis
from structlearn.analysis.html_report.page_content import template_context
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.paper.comparison import load_comparison
from structlearn.analysis.paper.score_table import build_table
from structlearn.analysis.records.reader import parse_yaml
from structlearn.analysis.report_options import read_options
from structlearn.analysis.run_selection import arrange_records
from structlearn.analysis.script_scores import select_best_scores
from structlearn.analysis.study_sections import build_study_sections
from structlearn.hpc.files.record_reader import read_record
from structlearn.hpc.run_folder import read_status, try_lock_folder
from structlearn.hpc.runtime.errors import RunError
from structlearn.jobs.clusters import backends
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.status import print_status
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.state import selection_rule
from structlearn.migrations.record_marks import read_marks
from tests.support.note_texts import printed
from tests.support.stepped_cluster import KilledError, SteppedCluster

ADAMW = {"name": "adamw", "lr": 0.1}
TRAINING = {
    "epochs": 8, "monitor": "valid_loss", "optimizer": ADAMW, "model": {"name": "mlp", "widths": [32]},
    "data": {"name": "digits", "train_size": 40, "batch_size": 10}, "evaluation": {"samples": 100},
}  # fmt: skip
"""It overfits, so its best epoch is not its last."""
CUSTOM_PRUNER = """
import structlearn

class Halve(structlearn.CustomPruner):
    def plan(self, epoch):
        return dict.fromkeys(self.compute_scores(lambda weights: weights.sum(1)), list(range(24))) if epoch == 5 else {}
"""
SCRIPT = """
import sys, structlearn
x = int(sys.argv[1])
for epoch, loss in enumerate({1: [3, 1, 5], 2: [3, 2, 2.5]}[x], 1):
    structlearn.job().log(epoch=epoch, valid_loss=loss, valid_acc=x / 4 - epoch / 100, test_loss=10 * x + epoch)
"""
SCRIPTED = {"command": "python train.py {x} {seed}", "monitor": "valid_loss", "x": 1, "sweep": {"seeds": 1}}
TUNED = SCRIPTED | {"sweep": {"seeds": 1, "variants": {"A": {"tune": {"x": [1, 2]}}}}}
TIMES = [
    "seconds",
    "train_seconds",
    "attempt_seconds",
    "samples_per_second",
    "path",
    "config.run_dir",
    "started",
    "heartbeat",
    "pid",
    "rule",
]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, cold):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("PYTHONPATH", cold["PYTHONPATH"])
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    Path("train.py").write_text(SCRIPT)
    Path("halving_pruner.py").write_text(CUSTOM_PRUNER)
    yield
    sys.modules.pop("halving_pruner", None)


def submit(values, folder="runs", *, cluster="debug", dry_run=False, outdated=False, **changes):
    Path("sweep.yaml").write_text(json.dumps(values | changes | {"run_dir": folder}))
    code = submit_sweep(Path("sweep.yaml"), [], cluster, dry_run=dry_run, as_json=False, outdated=outdated)
    # A run in this process takes the SIGTERM of `timeout`, or Ctrl-C, for itself. The test would go on without it.
    if code and any(read_status(run_dir).get("ended_by") == "signal" for run_dir in Path(folder).iterdir()):
        pytest.exit("a signal to pytest has stopped a training")
    return code


def only_run(folder="runs"):
    (record,) = Path(folder).glob("*/record.h5")
    return record.parent


def results(folder="runs"):
    """Return all that the commands show of a sweep's results."""
    records = select_best_scores(analysis.load(folder))
    statuses = [read_status(file.parent) for file in sorted(Path(folder).glob("*/record.h5"))]
    return {
        "runs": records.runs.drop(columns=TIMES, errors="ignore").to_json(orient="records", default_handler=str),
        "sizes": records.sizes.to_json(),
        "statuses": [{key: value for key, value in status.items() if key not in TIMES} for status in statuses],
    }


def described(source="runs"):
    return printed(build_table(load_comparison(source), ()).notes)


def files():
    return {path: path.read_bytes() for path in Path("runs").rglob("*") if path.is_file()}


def have_same_weights(first, second):
    first, second = (structlearn.load(only_run(folder)).state_dict() for folder in (first, second))
    return first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)


CASES = {
    "plain": {},
    "accuracy": {"monitor": None, "evaluation": {"every_epochs": 3}, "epochs": 20, "optimizer": ADAMW | {"lr": 0.3}},
    "metric": {"metrics": ["f1"], "monitor": "valid_f1", "epochs": 12},
    "auto": {"optimizer": {"name": "auto", "lr_scale": 25}, "epochs": 20},
    "ema": {"ema": {"decay": 0.5}},
    "swa": {"swa": {"start": 0.2}, "epochs": 20},
    "early_stopping": {"early_stopping": {"patience": 2}},
    "batch_norm": {"model": {"name": "mlp", "widths": [32], "norm": "batch"}},
    "sizes": {"pruning": {"name": "budget", "sizes": [0.7, 0.5]}},
    "phases": {"pruning": {"name": "norm", "strength": 0.01, "until_epoch": 2, "patience": 2}},
    "target": {"pruning": {"name": "norm", "target": {"parameters": 0.7}}, "epochs": 12},
    "no_fine_tuning": {
        "pruning": {"name": "norm", "strength": 0.01, "fine_tuning": False, "patience": 30},
        "epochs": 20,
    },
    "custom_pruner": {"pruning": {"name": "halving_pruner:Halve"}, "epochs": 12},
    "custom_pruner_with_phases": {
        "pruning": {"name": "halving_pruner:Halve", "stopping_rule": {"patience": 2, "patience_from_epoch": 5}},
        "epochs": 20,
    },
    "ticket": {"sparsity": {"name": "ticket", "rounds": 1}},
}


@pytest.mark.parametrize("case", CASES)
def test_a_finished_run_follows_the_answer_both_ways(case, capsys):
    values = TRAINING | CASES[case]
    for answer in ("best", "last"):
        submit(values, answer, answer=answer)
        record = read_record(only_run(answer) / "record.h5")
        recorded = {name: column.tolist() for name, column in record.groups.pop("marks").items()}
        assert recorded == read_marks(parse_yaml(record.attributes["config"]), record.groups)
    fresh = {answer: results(answer) for answer in ("best", "last")}
    assert fresh["best"]["statuses"][0]["test_loss"] != fresh["last"]["statuses"][0]["test_loss"]

    shutil.copytree("last", "fresh")
    submit(values, "best", answer="last")
    submit(values, "last", answer="best")
    assert (results("best"), results("last")) == (fresh["last"], fresh["best"])

    capsys.readouterr()
    assert have_same_weights("best", "fresh")
    assert "epoch" not in capsys.readouterr().err
    with pytest.raises(RunError, match=f"epoch {fresh['best']['statuses'][0]['answer_epoch']}, whose model was not"):
        structlearn.load(only_run("last"))
    submit(values, "last", answer="last")
    assert have_same_weights("last", "fresh")

    submit(values, "best")
    assert results("best") == fresh["best"]
    assert not have_same_weights("best", "fresh")


def test_an_average_with_batch_norm_keeps_its_stored_model_for_the_earlier_key():
    values = TRAINING | CASES["batch_norm"] | CASES["swa"]
    submit(values)
    shutil.copytree("runs", "before")
    submit(values, answer="last")
    with pytest.raises(RunError, match="BatchNorm"):
        structlearn.load(only_run("runs"))
    submit(values)
    assert have_same_weights("runs", "before")


def test_whether_a_run_has_learned_follows_its_selected_epoch():
    collapsing = TRAINING | {"schedule": {"name": "step", "milestones": [2], "factor": 100}, "epochs": 4}
    submit(collapsing)
    submit(collapsing, "fresh", answer="last")
    assert [read_status(only_run(folder)).get("failed") for folder in ("runs", "fresh")] == [None, "chance"]
    before = results()
    submit(collapsing, answer="last")
    assert results() == results("fresh")
    submit(collapsing)
    assert results() == before


def test_a_run_that_was_stopped_under_last_considers_its_earlier_epochs(monkeypatch):
    submit(TRAINING, "fresh")
    run_once = backends.run_once
    with monkeypatch.context() as patched:
        patched.setattr(backends, "run_once", lambda run_dir, resources, job, _: run_once(run_dir, resources, job, 7))
        submit(TRAINING, answer="last")
    status_file = only_run() / "status.json"
    status_file.write_text(status_file.read_text().replace('"rung"', '"signal"'))
    submit(TRAINING)
    assert results() == results("fresh")


class TrainingCluster(SteppedCluster):
    def _train(self, run_dir, _):
        backends.run_once(run_dir, self.folder.runs()[run_dir.name].resources, "job", 0)


@pytest.mark.parametrize("is_training", [False, True], ids=["queued", "training"])
def test_a_run_with_a_job_has_the_new_rule_at_its_end(is_training, tmp_path, monkeypatch):
    submit(TRAINING, "fresh", answer="last")
    cluster = TrainingCluster(tmp_path, monkeypatch)
    submit(TRAINING, cluster="slurm")
    (config,) = Path("runs").glob("*/config.yaml")
    with try_lock_folder(config.parent) if is_training else nullcontext():
        submit(TRAINING, cluster="slurm", answer="last")
    assert ("answer: best" in config.read_text()) == is_training
    cluster.finish()
    assert results() == results("fresh")
    assert have_same_weights("runs", "fresh")


@pytest.mark.parametrize("then", ["best", "last"])
def test_a_kill_at_any_write_is_repaired_by_the_next_submit(then, monkeypatch):
    submit(TRAINING, answer="last")
    expected = {"last": results()}
    submit(TRAINING)
    expected["best"] = results()
    write = selection_rule.write_atomically
    for survived in range(4):
        writes = []

        def write_or_die(*arguments, writes=writes, survived=survived):
            if len(writes) == survived:
                raise KilledError
            writes.append(write(*arguments))

        with monkeypatch.context() as patched:
            patched.setattr(selection_rule, "write_atomically", write_or_die)
            with pytest.raises(KilledError):
                submit(TRAINING, answer="last")
        submit(TRAINING, answer=then)
        assert results() == expected[then]
        submit(TRAINING)


def test_a_dry_run_counts_the_runs_and_a_repeated_submit_opens_no_record(capsys, monkeypatch):
    values = TRAINING | {"epochs": 1, "sweep": {"seeds": 2}}
    assert submit(values) == 0
    before = files()
    capsys.readouterr()
    submit(values, answer="last", dry_run=True)
    assert "2 finished runs" in capsys.readouterr().err
    assert files() == before
    submit(values, answer="last")
    capsys.readouterr()
    monkeypatch.setattr(h5py, "File", lambda *_, **__: pytest.fail("an HDF5 file was opened"))
    submit(values, answer="last")
    assert "finished run" not in capsys.readouterr().err


def test_a_table_names_the_runs_that_a_later_file_has_left_under_another_rule():
    submit(TRAINING, sweep={"seeds": 2})
    assert "unlike" not in described()
    submit(TRAINING, answer="last", sweep={"seeds": 1})
    collect_sweep(Path("runs"), Path("all.h5"), as_json=False)
    for source in ("runs", "all.h5"):
        assert "the last epoch, unlike others: 1" in described(source)
        assert any("the last epoch" in warning for warning in load_comparison(source).warnings)
        assert "the last epoch, unlike others: 1" in str(template_context(analysis.load(source)))


@pytest.mark.parametrize(
    ("monitor", "test_loss"),
    [({"name": "valid_loss", "answer": "last"}, 23), ("valid_acc", 21), ({"name": "valid_loss", "mode": "max"}, 13)],
    ids=["answer", "name", "mode"],
)
def test_the_winner_of_a_script_follows_its_monitor(monitor, test_loss):
    def table():
        return load_comparison("runs").finished["test_loss"].tolist()

    submit(TUNED)
    assert table() == [12]
    submit(TUNED, monitor=monitor)
    assert table() == [test_loss]
    assert "rule" not in described()
    submit(TUNED)
    assert table() == [12]


def test_a_script_keeps_its_rule_until_it_has_logged_the_new_monitor(capsys):
    def warnings():
        capsys.readouterr()
        print_status(Path("runs"), everything=False, as_json=False)
        return capsys.readouterr().out, " ".join(load_comparison("runs").warnings)

    submit(SCRIPTED)
    before = results()
    capsys.readouterr()
    submit(SCRIPTED, monitor="valid_f1")
    assert all("valid_f1" in text for text in (capsys.readouterr().err, *warnings()))
    submit(SCRIPTED)
    assert not any("valid_f1" in text for text in warnings())
    assert results() == before

    submit(SCRIPTED, monitor="valid_f1")
    Path("train.py").write_text(SCRIPT.replace("valid_acc", "valid_f1"))
    submit(SCRIPTED, monitor="valid_f1", outdated=True)
    assert not any("earlier rule" in text for text in warnings())
    assert load_comparison("runs").finished["test_loss"].tolist() == [11]


def test_a_script_has_the_record_and_status_of_a_fresh_folder():
    submit(SCRIPTED)
    submit(SCRIPTED, monitor="valid_acc")
    submit(SCRIPTED, "fresh", monitor="valid_acc")
    assert results() == results("fresh")
    frames = [analysis.load(folder).epochs.drop(columns=["seconds", "train_seconds"]) for folder in ("runs", "fresh")]
    pd.testing.assert_frame_equal(*frames)


@pytest.mark.parametrize(
    ("edited", "attribute", "value", "said"),
    [
        (1, "code_files", '{"train.py": ["0"]}', "Trials that trained with different versions of the code in train.py"),
        (2, "code_files", '{"train.py": ["0"]}', "Winners chosen with another version of the code in train.py"),
        (1, "monitor_answer", "last", "Trials that were compared under different rules"),
        (2, "monitor_answer", "last", "Winners chosen under another rule"),
    ],
    ids=["code-trials", "code-finals", "rule-trials", "rule-finals"],
)
def test_paper_and_report_say_what_the_trials_behind_a_winner_mix(edited, attribute, value, said):
    submit(TUNED)
    assert not any(word in described() for word in ("version", "rule"))
    for run in analysis.load("runs").study.cells[0].trial_runs[:edited]:
        with h5py.File(Path("runs", run, "record.h5"), "r+") as file:
            file.attrs[attribute] = value
    collect_sweep(Path("runs"), Path("all.h5"), as_json=False)
    for source in ("runs", "all.h5"):
        assert said in described(source)
        assert any(said in warning for warning in load_comparison(source).warnings)
    loaded, options = analysis.load("all.h5"), read_options()
    _, notes = build_study_sections(ReportData(*arrange_records(loaded, options), options, loaded))
    assert any(said in note.text for note in notes)


def test_paper_shows_the_last_values_of_a_script_but_none_from_before_its_end():
    Path("train.py").write_text(SCRIPT + "    if epoch == 2:\n        structlearn.job().log(epoch=2, test_acc=0.5)\n")
    submit(SCRIPTED)
    assert load_comparison("runs").finished[["test_loss", "test_acc"]].to_numpy().tolist() == [[12, 0.5]]
    last = load_comparison("runs", answer="last")
    assert last.finished["test_loss"].tolist() == [13]
    assert last.finished["test_acc"].isna().all()
    assert any("test_acc" in warning for warning in last.warnings)
