"""A study under all commands. Jobs use the real run queue, but training only writes a record and a status."""

import json
import math
import random
from pathlib import Path

import h5py
import pytest

from structlearn.hpc.code_copy.run_code import RunCode
from structlearn.hpc.code_copy.snapshot import CodeStore
from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import read_status
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.cancel import cancel_sweep
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.rehearse import rehearse_sweep
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.search.tuning import cell_planner
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.jobs.sweep.state.sweep_folder import SweepFolder
from tests.support.stepped_cluster import KilledError
from tests.support.study_lab import RATES, Lab, seeds_of


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return Lab(tmp_path, monkeypatch)


@pytest.mark.parametrize("order", range(3))
def test_each_cell_trains_its_own_winner_once_with_fresh_seeds_in_any_order_of_jobs(lab, order):
    fixed = {"fixed": {"optimizer.lr": 0.5}}
    lab.send("--resources.pack", str(order + 1), grid={"data.batch_size": [10, 100]}, others=fixed)
    chance = random.Random(order)
    while lab.jobs:
        lab.step(chance.choice(list(lab.jobs)))
    assert lab.runs() == [*seeds_of(0.1), *seeds_of(1), *seeds_of(0.5, "fixed", (0, 0, 1, 1))]
    assert lab.runs("tuning") == sorted(("SGD", rate, 1_000_000) for rate in RATES * 2)
    assert list(lab.starts.values()) == [1] * 14


def test_a_trial_counts_with_the_mean_over_its_seeds(lab):
    scores = {0.01: (0.9, 0.1), 0.1: (0.6, 0.7), 1: (0.2, 0.8)}
    lab.accuracy = lambda config: scores[config["optimizer"]["lr"]][config["seed"] % 2]
    lab.send(tuning={"seeds": 2})
    assert lab.finish() == {"done": 8}
    assert lab.runs() == seeds_of(0.1)
    assert [trial.score for trial in Study.read(lab.folder).cells[0].trials] == pytest.approx([0.5, 0.65, 0.5])


@pytest.mark.parametrize("score", [0.9, math.nan], ids=["a tie", "a regression"])
def test_the_lowest_loss_wins_where_the_accuracy_does_not_decide(lab, score):
    lab.accuracy = lambda _: score
    lab.send(rates=[0.01, 1, 0.1])
    lab.finish()
    assert lab.runs() == seeds_of(1)


def test_a_trial_that_diverges_ranks_last_despite_its_best_epoch(lab):
    lab.outcome = lambda rate: "diverged" if rate >= 0.1 else "epochs"
    lab.send()
    lab.finish()
    assert lab.runs() == seeds_of(0.01)


def test_a_cell_in_which_all_diverge_has_no_winner(lab, capsys):
    lab.outcome = lambda _: "diverged"
    lab.send()
    assert lab.finish() == {"done": 3}
    assert "no winner" in lab.status(capsys)
    assert collect_sweep(lab.folder.path, None, as_json=True) == 1
    assert json.loads(capsys.readouterr().out)["without_winner"] == ["SGD"]


def test_a_failed_trial_holds_its_cell_until_it_is_cancelled_and_may_still_win_after_a_retry(lab, capsys):
    lab.outcome = lambda rate: "failed" if rate == 0.1 else "epochs"
    lab.send(rates=[0.02, 0.1, 1])
    assert lab.finish() == {"done": 2, "failed": 1}
    lab.send(rates=[0.02, 0.1, 1])
    lab.retry()
    assert not lab.jobs
    assert f"cancel {lab.folder.path} {lab.failed()[0]}" in lab.status(capsys)

    cancel_sweep(lab.folder.path, lab.failed())
    lab.finish()
    assert lab.runs() == seeds_of(0.02)
    lab.send(rates=[0.02, 0.1, 1])
    assert not lab.jobs

    lab.outcome = lambda _: "epochs"
    lab.retry(failed=True)
    lab.finish()
    assert (lab.runs(), lab.runs("replaced")) == (seeds_of(0.1), seeds_of(0.02))


def test_added_values_and_seeds_train_only_what_is_missing_and_a_new_winner_replaces_the_old(lab, capsys):
    lab.send(rates=[0.001, 0.01])
    lab.finish()
    assert "add 0.1 and 1" in lab.status(capsys)
    lab.send(rates=[0.001, *RATES])
    assert (len(lab.jobs), lab.runs()) == (2, seeds_of(0.01))
    lab.finish()
    assert (lab.runs(), lab.runs("replaced")) == (seeds_of(0.1), seeds_of(0.01))
    assert lab.status(capsys, as_json=True)["tuning"]["cells"][0]["edges"] == []
    assert lab.status(capsys).count("(replaced)") == 2
    lab.send(rates=[3, *RATES], seeds=3, name="renamed")
    lab.finish()
    assert lab.runs() == seeds_of(0.1, "renamed", range(3))
    lab.send(rates=[0.001, 0.01])
    assert (lab.jobs, lab.runs()) == ({}, seeds_of(0.01))
    assert list(lab.starts.values()) == [1] * 10


def test_the_unfinished_runs_of_a_replaced_winner_never_train(lab):
    lab.send()
    while not Study.read(lab.folder).cells[0].decided:
        lab.step()
    lab.send(rates=[1])
    lab.retry()
    assert lab.finish() == {"done": 5}
    assert (lab.runs(), lab.runs("replaced")) == (seeds_of(1), [])


def test_a_cell_that_the_file_no_longer_has_neither_trains_nor_is_advised(lab, capsys):
    lab.send(grid={"data.batch_size": [10, 100]}, name="old name")
    lab.send(grid={"data.batch_size": [100]})
    assert "3 earlier trial runs" in capsys.readouterr().err
    assert lab.finish() == {"done": 5}
    assert (lab.runs(), lab.starts.total()) == (seeds_of(1), 5)
    assert "retry" not in lab.status(capsys)
    assert collect_sweep(lab.folder.path, None, as_json=True) == 0


@pytest.mark.parametrize("added_later", [False, True])
def test_a_winner_with_the_values_of_an_untuned_variant_keeps_its_own_row(lab, added_later):
    if added_later:
        lab.send()
        lab.finish()
    lab.send(others={"default": {"optimizer.lr": 0.1}})
    lab.finish()
    assert lab.runs() == [*seeds_of(0.1), *seeds_of(0.1, "default")]


def test_tuning_a_variant_replaces_its_untuned_runs_and_says_so(lab, capsys):
    lab.send(variants={"SGD": {"optimizer.lr": 0.5}})
    lab.finish()
    lab.send()
    lab.finish()
    assert (lab.runs(), lab.runs("replaced")) == (seeds_of(0.1), seeds_of(0.5))
    assert "replaces 2 final runs" in capsys.readouterr().err


def test_variants_whose_spaces_overlap_may_have_the_same_winner(lab):
    lab.send(others={"wide": {"tune": {"optimizer.lr": [0.1, 3]}}})
    lab.finish()
    assert lab.runs() == [*seeds_of(0.1), *seeds_of(0.1, "wide")]


def test_finished_draws_still_compete_within_wider_bounds(lab):
    for high in (0.1, 1, 1):
        lab.send(rates={"log_uniform": [0.001, high]}, tuning={"trials": 4})
        lab.finish()
    rates = [rate for _, rate, _ in lab.runs("tuning")]
    assert len(rates) == len(Study.read(lab.folder).cells[0].trials) == 8
    assert lab.runs() == seeds_of(min(rates, key=lambda rate: abs(math.log(rate / 0.1))))


def test_a_record_that_cannot_be_read_for_a_while_decides_nothing(lab, monkeypatch):
    def fail(_):
        raise OSError("stale file handle")

    lab.send()
    with monkeypatch.context() as patch:
        patch.setattr("structlearn.jobs.sweep.search.results.open_unlocked", fail)
        lab.finish()
    lab.retry()
    lab.finish()
    assert lab.runs() == seeds_of(0.1)


def test_a_script_is_judged_by_its_validation_score_and_loses_if_it_has_diverged(lab):
    def train(run_dir, _):
        rate = yaml_io.load_yaml(run_dir / "config.yaml")["optimizer"]["lr"]
        logged = {"test/acc": 1 - rate, "loss": None if rate == 1 else rate, "val/acc": rate}
        h5py.File(run_dir / "record.h5", "w").close()
        (run_dir / "status.json").write_text(json.dumps({"state": "done", "logged": logged}))

    lab._train = train
    lab.send("--command", "echo {data} {optimizer} {seed}")
    lab.finish()
    assert lab.runs() == seeds_of(0.1)


def test_cancelling_the_sweep_chooses_no_winner_from_a_part_of_the_trials(lab):
    lab.send()
    while "job0" in lab.jobs:
        lab.step()
    cancel_sweep(lab.folder.path, [])
    lab.retry(failed=True)
    assert not Study.read(lab.folder).cells[0].decided
    lab.retry()
    lab.finish()
    assert lab.runs() == seeds_of(0.1)


@pytest.mark.parametrize("error", [KilledError(), ConfigError("the data are gone")], ids=["killed", "invalid"])
def test_retry_continues_if_the_last_job_could_not_create_the_runs_of_the_winner(lab, monkeypatch, capsys, error):
    def fail(*_, **__):
        raise error

    lab.send()
    with monkeypatch.context() as patch:
        patch.setattr(
            *((cell_planner, "build_run") if isinstance(error, ConfigError) else (SweepFolder, "save_runs")), fail
        )
        lab.finish()
    assert lab.runs() == []
    assert "structlearn retry" in lab.status(capsys)
    lab.retry()
    assert lab.finish() == {"done": 5}


@pytest.mark.parametrize(("parallel", "jobs"), [(2, 2), (100, 4)])
def test_the_seeds_of_a_winner_train_side_by_side_within_the_limit(lab, parallel, jobs):
    lab.send("--resources.parallel", str(parallel), rates=[0.1], seeds=4)
    while not Study.read(lab.folder).cells[0].decided:
        lab.step()
    assert len(lab.jobs) == jobs
    assert [state.kind for state in query_run_states(lab.folder)] == ["done"] + ["pending"] * 4
    assert lab.finish() == {"done": 5}


def test_the_last_job_trains_the_winner_where_jobs_may_not_submit(lab, monkeypatch):
    monkeypatch.setattr(RunQueue, "_request_jobs", lambda *_, **__: None)
    lab.send()
    assert lab.finish() == {"done": 5}


def test_a_dry_run_a_rehearsal_and_the_status_count_both_stages(lab, capsys):
    options = {"seeds": 4, "others": {"fixed": {}}}
    lab.send("--resources.timeout_min", "60", "--resources.cpus_per_rank", "1", dry_run=True, **options)
    about = json.loads(capsys.readouterr().out)
    assert about["stages"] == {"cells": 1, "tuning": 3, "final": 8, "final_to_come": 4}
    assert (about["runs"], about["submitted"], about["core_hours"]) == (11, 7, 11)
    rehearse_sweep(lab.file, [], "local", dry_run=True, as_json=True)
    assert sum(kind["runs"] for kind in json.loads(capsys.readouterr().out)["kinds"]) == 11
    assert not lab.folder.path.exists()
    lab.send(**options)
    about = lab.status(capsys, as_json=True)["tuning"]
    assert (about["tuning"], about["final"], about["final_to_come"]) == ({"pending": 3}, {"pending": 4}, 4)


def test_a_damaged_state_is_rebuilt_from_the_records(lab):
    lab.send()
    lab.finish()
    lab.folder.tuning_file.write_text("{")
    with pytest.raises(ConfigError, match="moved away"):
        lab.send()
    lab.folder.tuning_file.unlink()
    lab.send()
    assert (lab.jobs, lab.runs()) == ({}, seeds_of(0.1))


class ScriptLab(Lab):
    """Its script's text is the best rate. The versions with which runs have trained are in their statuses."""

    def _train(self, run_dir, _):
        rate, store = yaml_io.load_yaml(run_dir / "config.yaml")["optimizer"]["lr"], CodeStore(run_dir.parent)
        if self.outcome(rate) == "failed":
            super()._train(run_dir, _)
            return
        snapshot = store.load(store.index()[run_dir.name])
        code = RunCode(snapshot.root, {file: [checksum] for file, checksum in snapshot.checksums.items()})
        code.write(run_dir)
        self.starts[run_dir.name] += 1
        best = float(store.copy_of(snapshot, *code.files).read_text())
        h5py.File(run_dir / "record.h5", "w").close()
        status = {"state": "done", "logged": {"val/acc": -abs(rate - best)}, "code_checksum": code.checksum}
        (run_dir / "status.json").write_text(json.dumps(status | {"version": best}))

    def send_version(self, best, script="a.sh", *, outdated=False):
        Path(script).write_text(str(best))
        sweep = {"seeds": 1, "variants": {script: {"tune": {"optimizer.lr": RATES}}}}
        values = {"run_dir": "runs", "command": f"sh {script} {{optimizer}} {{seed}}", "optimizer": {"lr": 1}}
        file = Path(script).with_suffix(".yaml")
        file.write_text(json.dumps(values | {"sweep": sweep}))
        assert submit_sweep(file, [], "slurm", dry_run=False, as_json=False, outdated=outdated) == 0

    def final_versions(self):
        finals = [run for cell in Study.read(self.folder).cells for run in cell.final]
        return sorted(read_status(self.folder.run_dir(run))["version"] for run in finals)


@pytest.fixture
def script_lab(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return ScriptLab(tmp_path, monkeypatch)


@pytest.mark.parametrize("other_file", [False, True])
def test_a_winner_gets_the_fix_with_which_another_trial_was_retried(script_lab, other_file):
    script_lab.outcome = lambda rate: "failed" if rate == 1 else "epochs"
    script_lab.send_version(0.1)
    script_lab.finish()
    script_lab.outcome = lambda _: "epochs"
    Path("a.sh").write_text("0.11")
    script_lab.retry(failed=True)
    Path("a.sh").write_text("0.12")
    if other_file:
        script_lab.send_version(2, "b.sh")
    script_lab.finish()
    assert script_lab.final_versions() == ([0.11, 2] if other_file else [0.11])


def test_a_replaced_winner_that_wins_again_after_a_fix_trains_the_fix(script_lab):
    for best in (0.1, 1, 0.11):
        script_lab.send_version(best, outdated=True)
        script_lab.jobs = dict(reversed(script_lab.jobs.items()))  # the earlier winner finishes before the trials
        assert script_lab.finish().keys() == {"done"}
        assert script_lab.final_versions() == [best]
    assert len(list(script_lab.folder.path.rglob("record.h5"))) == script_lab.starts.total()


def test_a_cancelled_study_counts_its_runs_and_advises_one_retry(lab, capsys):
    lab.send(grid={"data.batch_size": [10, 100]})
    assert "including the runs that follow" in capsys.readouterr().out
    cancel_sweep(lab.folder.path, [])
    capsys.readouterr()
    text = " ".join(lab.status(capsys).split())
    assert "4 more will follow" in text
    assert text.count("0 of 3 trials done, 3 cancelled") == 2
    assert text.count("structlearn retry") == 1
    assert lab.status(capsys, as_json=True)["tuning"]["cells"][0]["ended"] == 3


@pytest.mark.parametrize(("state", "shown", "hidden"), [("done", "0.9792", "0.9236"), ("stopped", "0.9236", "0.9792")])
def test_a_finished_trial_shows_the_score_with_which_it_competes(lab, capsys, state, shown, hidden):
    lab.send(rates=[0.1])
    run_dir = lab.folder.run_dir(next(iter(lab.folder.runs())))
    lab._train(run_dir, None)
    latest = {"train_loss": 0.1, "valid_accuracy": 0.9236}
    (run_dir / "status.json").write_text(json.dumps({"state": state, "valid_accuracy": 0.9792, "latest": latest}))
    text = lab.status(capsys)
    assert shown in text
    assert hidden not in text
    assert lab.status(capsys, as_json=True)["runs"][0]["latest"] == latest
