"""A study that loses files: it remembers its trials' scores, and trains only the models that it still needs."""

import json
import shutil
from pathlib import Path

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import MODEL_LOST, MODEL_REPLACED, read_status
from structlearn.jobs.clusters.backends import query_run_states
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.sweep.planning.run_queue import RunQueue
from structlearn.jobs.sweep.search.tuning.cell_planner import CellPlanner
from structlearn.jobs.sweep.search.tuning.state import Study
from tests.support.study_lab import Lab, seeds_of, write_model

CLIMB = {"optimizer.lr": 0.0125, "tune": ["optimizer.lr"]}
LIST = {"tune": {"optimizer.lr": [0.01, 0.1, 1]}}
DRAWN = {"tune": {"optimizer.lr": {"log_uniform": [0.01, 1]}}}
DENSE = {"optimizer.lr": 0.1}
LATER = {"model.weights": {"variant": "dense"}, "optimizer.lr": 0.5}
TUNED_LATER = {"model.weights": {"variant": "dense"}} | LIST
TWICE = {"model.weights": {"variant": "later"}, "optimizer.lr": 0.7}


class ModelLab(Lab):
    """Each training gives other weights, as on a GPU, unless it `is_repeatable`. A run notes what it starts from."""

    is_repeatable = False

    def _train(self, run_dir, rung):
        if read_status(run_dir).get("state") == "done":
            return
        if (run_dir / "checkpoints/weights").exists():  # it only restores its record
            starts = self.starts[run_dir.name]
            super()._train(run_dir, rung)
            self.starts[run_dir.name] = starts
        else:
            if source := yaml_io.load_yaml(run_dir / "config.yaml")["model"].get("weights"):
                assert read_status(Path(source))["state"] == "done"
                shutil.copy(Path(source, "checkpoints/weights"), run_dir / "first_weights")
            super()._train(run_dir, rung)
            (run_dir / "checkpoints").mkdir(exist_ok=True)
            (run_dir / "checkpoints/weights").write_text(str(0 if self.is_repeatable else self.starts.total()))
        write_model(run_dir, int((run_dir / "checkpoints/weights").read_text()))

    def lose(self, runs, *names):
        for run in runs:
            for path in (self.folder.run_dir(run) / name for name in names):
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    def cell(self, label):
        return next(cell for cell in Study.read(self.folder).cells if cell.label == label)

    def repeated(self):
        return {run for run, count in self.starts.items() if count > 1}

    def check_models(self):
        assert self.finish().keys() == {"done"}
        for cell in Study.read(self.folder).cells:
            assert cell.decided
            for run, source in cell.sources.items():
                first, present = self.folder.run_dir(run) / "first_weights", self.folder.run_dir(source)
                assert first.read_text() == (present / "checkpoints/weights").read_text()


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)
    return ModelLab(tmp_path, monkeypatch)


def as_version_0_4(lab):
    values = json.loads(lab.folder.tuning_file.read_text())
    del values["scores"], values["models"]
    for cell in values["cells"]:
        del cell["rule"], cell["models"]
        for trial in cell["trials"]:
            del trial["loss"], trial["at_chance"]
    lab.folder.tuning_file.write_text(json.dumps(values))


@pytest.mark.parametrize(
    ("variant", "lost"),
    [(CLIMB, "record.h5"), (CLIMB, ""), (LIST, ""), (LIST, "config.yaml"), (LIST, "status.json"), (DRAWN, "")],
)
def test_trials_that_lose_files_change_no_winner_and_train_nothing(lab, capsys, variant, lost):
    sweep = {"variants": {"A": variant, "B": {"extends": "A", "epochs": 2}}, "seeds": 1, "tuning": {"trials": 3}}
    lab.send(**sweep)
    while not lab.cell("B").decided:
        lab.step()
    before, jobs = lab.cell("A"), set(lab.jobs)
    lab.lose(before.trial_runs, lost)
    lab.retry()
    lab.send(**sweep)
    assert set(lab.jobs) == jobs
    assert lab.finish().keys() == {"done"}
    lab.send(**sweep | {"seeds": 2})  # the cell is derived again
    lab.finish()
    assert (lab.cell("A").trials, lab.cell("A").winner, lab.repeated()) == (before.trials, before.winner, set())
    assert not any(run.obsolete for run in lab.folder.runs().values())
    purged = lab.status(capsys, as_json=True)["tuning"]["cells"][0]["purged"]
    assert purged == ([] if lost == "config.yaml" else before.trial_runs)
    assert collect_sweep(lab.folder.path, None, as_json=True) == 0


def test_a_climb_goes_on_while_each_finished_run_is_lost_at_once(lab):
    lab.accuracy = lambda _: 0.5  # only the losses tell the trials apart
    lab.send(variants={"SGD": {"tune": {"optimizer.lr": {"start": 0.1, "max": 0.4}}}}, tuning={"seeds": 2})
    while lab.jobs:
        lab.step()
        for run in Study.read(lab.folder).scores:
            shutil.rmtree(lab.folder.run_dir(run), ignore_errors=True)
    assert (lab.cell("SGD").chosen_values, lab.repeated()) == ({"optimizer.lr": 0.4}, set())


def test_a_lost_trial_counts_again_after_an_edit_is_undone(lab):
    lab.send()
    lab.finish()
    lab.lose(lab.cell("SGD").trial_runs, "")
    lab.send(rates=[0.01], name="renamed")
    lab.finish()
    lab.send()
    assert (lab.jobs, lab.cell("SGD").chosen_values) == ({}, {"optimizer.lr": 0.1})


def test_a_requeued_job_passes_over_its_lost_trial(lab):
    lab.send()
    lab.finish()
    run = lab.cell("SGD").trial_runs[0]
    lab.lose([run], "")
    assert not list(RunQueue([lab.folder.run_dir(run)], "slurm", "job0", lab.folder.runs()[run].resources)())


@pytest.mark.parametrize("lost", ["record.h5", ""])
def test_only_the_lost_trial_trains_again_for_another_answer(lab, lost):
    lab.send("--answer", "best")
    lab.finish()
    run = lab.cell("SGD").trial_runs[0]
    lab.lose([run], "checkpoints")
    lab.lose([run], lost)
    lab.send("--answer", "last")
    assert (len(lab.jobs), lab.cell("SGD").decided, lab.runs()) == (1, False, seeds_of(0.1))
    lab.finish()
    assert (lab.cell("SGD").decided, lab.repeated()) == (True, {run})


@pytest.mark.parametrize("dense", [CLIMB, LIST], ids=["climb", "list"])
def test_a_winner_and_its_dependents_stay_while_lost_trials_train_for_another_answer(lab, dense):
    sweep = {"variants": {"dense": dense, "other": {"extends": "dense", "epochs": 2}, "later": TUNED_LATER}, "seeds": 1}
    lab.send("--answer", "best", **sweep)
    lab.finish()
    rows, trials = lab.runs(), lab.cell("dense").trial_runs
    lost = [trials[0], trials[-1], *lab.cell("later").trial_runs[:1]]
    lab.lose(lost, "")
    lab.send("--answer", "last", **sweep)
    assert not lab.cell("dense").decided
    while lab.jobs:
        assert lab.runs() == rows
        lab.step()
    lab.check_models()
    assert (lab.runs(), lab.repeated()) == (rows, set(lost))


def test_a_lost_winner_and_its_heir_stay_while_it_trains_for_another_monitor(lab):
    climb = {"tune": {"optimizer.lr": {"start": 0.025, "max": 0.1}}}
    sweep = {"variants": {"A": climb, "B": {"extends": "A", "epochs": 2}}, "seeds": 1}
    lab.send(**sweep)
    lab.finish()
    rows, cell = lab.runs(), lab.cell("A")
    lab.lose([*cell.trials[0].runs, *cell.trials[cell.winner].runs], "")
    lab.send("--monitor", "valid_loss", **sweep)
    assert lab.jobs
    while lab.jobs:
        assert lab.runs() == rows
        lab.step()
    assert (lab.runs(), lab.cell("A").decided) == (rows, True)


def test_a_study_of_version_0_4_keeps_its_means_and_a_winner_that_has_tied(lab):
    lab.accuracy = lambda config: 0.5 + config["seed"] % 2 / 4
    lab.send(tuning={"seeds": 2})
    lab.finish()
    as_version_0_4(lab)
    lab.lose([trial.runs[0] for trial in lab.cell("SGD").trials[1:]], "")
    assert lab.finish().keys() == {"done"}
    lab.send(tuning={"seeds": 2})
    assert (lab.jobs, lab.runs()) == ({}, seeds_of(1))
    assert [trial.score for trial in lab.cell("SGD").trials] == [0.625] * 3


def test_an_unchanged_cell_is_not_derived_again_even_without_its_trials(lab, monkeypatch):
    variants = {"dense": CLIMB, "later": TUNED_LATER, "other": {"extends": "dense", "epochs": 2}}
    lab.send(variants=variants, seeds=1)
    lab.finish()
    lab.lose(lab.cell("dense").trial_runs, "")
    before = lab.folder.tuning_file.read_text()
    monkeypatch.setattr(CellPlanner, "advance", lambda _, cell: pytest.fail(cell.label))
    lab.send(variants=variants, seeds=1)
    assert json.loads(lab.folder.tuning_file.read_text()) == json.loads(before)


def test_a_model_that_no_run_needs_may_go(lab):
    lab.send(variants={"dense": DENSE, "later": LATER})
    lab.finish()
    lab.lose(lab.folder.runs(), "checkpoints")
    lab.retry()
    lab.send(variants={"dense": DENSE, "later": LATER})
    assert (lab.jobs, lab.finish()) == ({}, {"done": 4})


@pytest.mark.parametrize("is_repeatable", [False, True])
@pytest.mark.parametrize("dense", [DENSE, LIST], ids=["plain", "tuned"])
def test_a_new_variant_gets_its_lost_models_again_and_other_successors_follow(lab, dense, is_repeatable):
    lab.is_repeatable = is_repeatable
    lab.send(variants={"dense": dense, "later": LATER})
    lab.finish()
    (first, source), _ = lab.cell("later").sources.items()
    lab.lose([source], "checkpoints")
    for _ in range(2):  # the second time, the source is training
        lab.send(variants={"dense": dense, "later": LATER, "new": LATER | {"epochs": 2}})
        assert lab.runs().count(("later", 0.5, 0)) == 1
    lab.check_models()
    assert lab.repeated() == ({source} if is_repeatable else {source, first})
    assert {path.name for path in lab.folder.metadata.glob("outdated/*/*")} == lab.repeated()


@pytest.mark.parametrize("is_old", [False, True], ids=["new", "0.4"])
@pytest.mark.parametrize("lost", [["record.h5"], ["record.h5", "checkpoints"]], ids=["restored", "retrained"])
def test_successors_stay_in_the_tables_until_their_source_has_other_weights(lab, lost, is_old):
    variants = {"dense": DENSE, "later": TUNED_LATER, "twice": TWICE}
    lab.send(variants=variants, seeds=1)
    lab.finish()
    rows, (source,) = lab.runs(), lab.cell("later").models
    if is_old:
        as_version_0_4(lab)
    lab.lose([source], *lost)
    lab.send(variants=variants, seeds=1)
    assert (len(lab.jobs), lab.runs()) == (1, rows[1:])
    lab.check_models()
    assert (lab.runs(), lab.repeated()) == (rows, set() if len(lost) == 1 else set(lab.folder.runs()))


@pytest.mark.parametrize("lost", ["checkpoints", "checkpoints/step-000000001-epoch-00001/shared.h5"])
def test_a_queued_run_waits_for_its_lost_model_until_retry_has_trained_that(lab, capsys, lost):
    lab.send(variants={"dense": DENSE, "later": LATER}, seeds=1)
    (source,) = lab.folder.runs()
    while not lab.cell("later").decided:
        lab.step()
    lab.jobs.clear()
    lab.retry()
    lab.lose([source], lost)
    assert lab.finish() == {"new": 1, "lost": 1}
    assert query_run_states(lab.folder)[0].error == MODEL_LOST
    assert lab.status(capsys, as_json=True)["tuning"]["cells"][0]["lost_sources"] == [source]
    lab.retry()
    assert [state.kind for state in query_run_states(lab.folder)] == ["pending", "pending"]
    lab.check_models()
    assert lab.status(capsys, as_json=True)["tuning"]["cells"][0]["retrained_sources"] == [source]


def test_a_lost_result_gets_the_whole_chain_of_its_models(lab):
    lab.send(variants={"dense": DENSE, "later": LATER, "twice": TWICE}, seeds=1)
    lab.finish()
    lab.lose(lab.folder.runs(), "checkpoints")
    lab.lose(lab.cell("twice").final, "record.h5")
    lab.retry()
    assert len(lab.jobs) == 1
    lab.check_models()
    assert set(lab.starts.values()) == {2}


@pytest.mark.parametrize("command", ["submit", "retry"])
def test_a_model_that_has_changed_unseen_is_found(lab, command):
    lab.send(variants={"dense": DENSE, "later": LATER}, seeds=1)
    lab.finish()
    ((run, source),) = lab.cell("later").sources.items()
    lab.lose([source], "checkpoints", "record.h5")
    lab._train(lab.folder.run_dir(source), 0)
    assert [state.error for state in query_run_states(lab.folder)] == ["", MODEL_REPLACED]
    lab.retry() if command == "retry" else lab.send(variants={"dense": DENSE, "later": LATER}, seeds=1)
    lab.check_models()
    assert lab.repeated() == {run, source}
