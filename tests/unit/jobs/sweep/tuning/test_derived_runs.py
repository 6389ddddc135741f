"""Runs that follow from results: climbs, a proxy's winners, and variants that build on other variants."""

import json
import random
from pathlib import Path

import h5py
import numpy as np
import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.run_folder import SAMPLES_FILE
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.commands.collect import collect_sweep
from structlearn.jobs.commands.submit import submit_sweep
from structlearn.jobs.sweep.file.expansion import load_sweep
from structlearn.jobs.sweep.search.tuning.state import Study
from tests.support.study_lab import Lab, seeds_of

CLIMB = {"optimizer.lr": 0.0125, "tune": ["optimizer.lr"]}
LIST = {"tune": {"optimizer.lr": [0.01, 0.1]}}


@pytest.fixture
def lab(tmp_path, monkeypatch):
    # The fabricated runs have no checkpoint to start from.
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)
    return Lab(tmp_path, monkeypatch)


def cells(lab):
    return {cell.label: cell for cell in Study.read(lab.folder).cells}


def configs(lab, runs):
    return [yaml_io.load_yaml(lab.folder.run_dir(run) / "config.yaml") for run in runs]


def test_a_climb_finds_each_cells_best_value_in_any_order_of_jobs(tmp_path, monkeypatch):
    tried = []
    for order in range(2):
        (tmp_path / str(order)).mkdir()
        lab, chance = Lab(tmp_path / str(order), monkeypatch), random.Random(order)
        lab.send(variants={"SGD": CLIMB}, grid={"data.batch_size": [10, 40]})
        assert len(lab.jobs) == 10
        while lab.jobs:
            lab.step(chance.choice(list(lab.jobs)))
        assert lab.runs() == [*seeds_of(0.1), *seeds_of(0.4)]
        assert set(lab.starts.values()) == {1}
        tried.append(lab.runs("tuning"))
    assert tried[0] == tried[1]
    lab.send(variants={"renamed": CLIMB}, grid={"data.batch_size": [10, 40]})
    assert (lab.jobs, lab.runs()) == ({}, [*seeds_of(0.1, "renamed"), *seeds_of(0.4, "renamed")])


@pytest.mark.parametrize("second", [{"data.batch_size": 20}, {"optimizer.lr": 0.4}], ids=["apart", "overlapping"])
def test_two_climbs_repeat_no_run_when_they_are_submitted_again_or_swap_their_names(lab, second):
    first = CLIMB | {"optimizer.lr": 0.1}
    lab.send(variants={"A": first, "B": first | second}, seeds=1)
    lab.jobs = dict(reversed(lab.jobs.items()))
    lab.finish()
    names = "BA" if "data.batch_size" in second else "AB"
    lab.send(variants=dict(zip(names, (first, first | second), strict=True)), seeds=1)
    assert not lab.jobs
    assert [name for name, _, _ in lab.runs()] == ["A", "B"]


@pytest.mark.parametrize(
    ("variant", "start"),
    [
        ({"optimizer.name": "adamw", "tune": "optimizer.lr"}, 0.001),
        ({"optimizer.lr": 1, "tune": ["optimizer.lr"]}, 1.0),
        ({"optimizer.lr": 1, "tune": {"optimizer": {"lr": {"start": 0.2}}}}, 0.2),
        ({"optimizer.name": "torch.optim:Adagrad", "tune": ["optimizer.lr"]}, 0.01),
    ],
    ids=["default", "own", "start", "custom"],
)
def test_a_climb_starts_at_the_nearest_value_that_is_given(lab, variant, start):
    lab.send(variants={"A": variant})
    rates = sorted(trial.values["optimizer.lr"] for trial in cells(lab)["A"].trials)
    assert rates == [start * 2**steps for steps in range(-2, 3)]


def test_a_climb_combines_with_a_list_and_says_that_it_has_ended_at_a_bound(lab, capsys):
    tune = {"optimizer.lr": {"start": 0.025, "max": 0.2}, "data.batch_size": [40, 80]}
    lab.send(variants={"SGD": {"tune": tune}}, dry_run=True)
    assert json.loads(capsys.readouterr().out)["stages"]["trial_limit"] == 60
    lab.send(variants={"SGD": {"tune": tune}})
    lab.finish()
    assert cells(lab)["SGD"].chosen_values == {"optimizer.lr": 0.2, "data.batch_size": 40}
    assert "optimizer.lr=0.2 is at the edge, as its max" in lab.status(capsys)


def test_a_key_without_effect_reaches_status_and_is_no_edge(lab, capsys):
    lab.accuracy = lambda _: 0.9  # the loss, 1 / rate, is left to decide
    lab.send(variants={"SGD": {"tune": {"optimizer.momentum": {"start": 0.1, "min": 0.025, "max": 0.4}}}}, seeds=1)
    lab.finish()
    sentence = "optimizer.momentum has no effect from 0.025 to 0.4"
    assert (cells(lab)["SGD"].chosen_values, cells(lab)["SGD"].edges) == ({"optimizer.momentum": 0.1}, [])
    assert sentence in lab.status(capsys)


def test_a_seed_that_diverges_with_the_winner_is_named_with_a_remedy(lab, capsys):
    lab.send(variants={"SGD": CLIMB})
    while not cells(lab)["SGD"].decided:
        lab.step()
    lab.outcome = lambda _: "diverged"
    lab.finish()
    assert len(lab.status(capsys, as_json=True)["tuning"]["cells"][0]["diverged"]) == 2
    assert "sweep.tuning.seeds" in lab.status(capsys)


@pytest.mark.parametrize("variant", [CLIMB, LIST], ids=["climb", "list"])
def test_only_trials_get_the_proxy_and_cells_share_equal_ones(lab, variant):
    proxy = {"steps": 5, "model": {"widths": [4]}}
    lab.send("--epochs", "7", variants={"SGD": variant}, grid={"model.widths": [[8], [16]]}, tuning={"proxy": proxy})
    lab.finish()
    narrow, wide = cells(lab).values()
    assert narrow.trial_runs == wide.trial_runs
    assert {(each["steps"], *each["model"]["widths"]) for each in configs(lab, narrow.trial_runs)} == {(5, 4)}
    finals = configs(lab, [*narrow.final, *wide.final])
    assert [(each["epochs"], *each["model"]["widths"]) for each in finals] == [(7, 8), (7, 8), (7, 16), (7, 16)]
    assert set(lab.starts.values()) == {1}


def test_trials_keep_their_values_under_a_proxy_with_another_name(lab):
    lab.send(tuning={"proxy": {"optimizer.name": "adam"}}, rates=[0.01, 0.1])
    trials = [each["optimizer"] for each in configs(lab, cells(lab)["SGD"].trial_runs)]
    assert [(each["name"], each["lr"]) for each in trials] == [("adam", 0.01), ("adam", 0.1)]


def test_a_variant_that_extends_another_follows_its_winner_in_each_cell(lab, capsys):
    def send(rates):
        parent = {"optimizer.momentum": 0.5, "grid": {"data.batch_size": [10, 100]}, "tune": {"optimizer.lr": rates}}
        lab.send(variants={"B": {"extends": "A", "optimizer.nesterov": True}, "A": parent}, seeds=1)

    send([0.01, 0.1])
    assert "B batch_size=10: waits for A" in lab.status(capsys)
    assert collect_sweep(lab.folder.path, None, as_json=True) == 1
    lab.finish()
    send([0.01, 0.1, 1])
    lab.finish()
    assert lab.runs() == [("A", 0.1, 0), ("A", 1, 0), ("B", 0.1, 0), ("B", 1, 0)]
    assert lab.runs("replaced") == [("A", 0.1, 0), ("B", 0.1, 0)]
    (config,) = configs(lab, cells(lab)["B batch_size=100"].final)
    assert (config["optimizer"]["momentum"], config["optimizer"]["nesterov"]) == (0.5, True)
    assert set(lab.starts.values()) == {1}
    assert collect_sweep(lab.folder.path, None, as_json=True) == 0


def test_a_variant_that_extends_and_tunes_climbs_from_the_winner(lab):
    second = {"extends": "A", "data.batch_size": 40, "tune": ["optimizer.lr"]}
    lab.send(variants={"A": LIST, "B": second, "C": {"extends": "B", "optimizer.momentum": 0.1}}, seeds=1)
    lab.finish()
    assert cells(lab)["B"].trials[0].values == {"optimizer.lr": 0.1}
    assert lab.runs() == [("A", 0.1, 0), ("B", 0.4, 0), ("C", 0.4, 0)]


def test_a_start_a_winner_and_a_change_apply_inside_a_zipped_section(lab):
    sections = [{"name": "sgd", "lr": 5, "momentum": momentum} for momentum in (0.1, 0.2)]
    first = {"zip": {"optimizer": sections}, "tune": {"optimizer.lr": {"start": 0.05}}}
    second = {"extends": "A", "optimizer.nesterov": True}
    lab.send(variants={"A": first, "B": second, "C": {"extends": "B", "epochs": 2}}, seeds=1)
    lab.finish()
    found = list(cells(lab).values())
    assert [cell.starts for cell in found if cell.variant == "A"] == [{"optimizer.lr": 0.05}] * 2
    for name in "BC":
        finals = configs(lab, [cell.final[0] for cell in found if cell.variant == name])
        optimizers = [[each["optimizer"][key] for key in ("lr", "momentum", "nesterov")] for each in finals]
        assert optimizers == [[0.1, 0.1, True], [0.1, 0.2, True]]


def test_runs_start_from_a_model_also_where_the_whole_section_varies(lab):
    models = {"model": [{"name": "mlp", "widths": [width]} for width in (8, 9)]}
    later = {"extends": "A", "model.weights": {"variant": "A"}}
    lab.send(variants={"A": {"grid": models}, "B": later}, seeds=1)
    lab.finish()
    runs = configs(lab, [cell.final[0] for cell in cells(lab).values()])
    origins = configs(lab, [Path(config["model"]["weights"]).name for config in runs])
    assert [each["model"]["widths"] for each in (*runs, *origins)] == [[8], [9], [8], [9]]


def test_a_winner_that_is_a_whole_section_is_taken_as_it_has_trained(lab):
    sections = [{"name": "sgd", "lr": rate} for rate in (0.01, 0.1)]
    variants = {
        "A": {"optimizer.momentum": 0.3, "tune": {"optimizer": sections}},
        "B": {"extends": "A", "optimizer.nesterov": True},
        "C": {"extends": "A", "epochs": 2, "tune": ["optimizer.lr"]},
    }
    lab.send(variants=variants, seeds=1)
    lab.finish()
    first, second = configs(lab, [cells(lab)[name].final[0] for name in "AB"])
    assert second["optimizer"] == first["optimizer"] | {"nesterov": True}
    assert cells(lab)["C"].starts == {"optimizer.lr": 0.1}


def test_a_variant_inherits_no_value_that_it_replaces(lab):
    variants = {
        "A": {"tune": {"optimizer.weight_decay": [0.01, 0.1]}},
        "B": {"extends": "A", "optimizer.weight-decay": 0.5},
        "C": {"extends": "A", "grid": {"optimizer": [{"name": "adam"}]}},
    }
    lab.send(variants=variants, seeds=1)
    assert list(cells(lab)) == ["A"]
    runs = configs(lab, [run.id for run in lab.folder.runs().values() if not run.is_trial])
    assert sorted(each["optimizer"]["weight_decay"] for each in runs) == [0, 0.5]


def test_extending_an_untuned_variant_is_an_override(tmp_path):
    variants = {
        "A": {"epochs": 3, "optimizer": {"name": "sgd", "lr": 0.5, "momentum": 0.1}},
        "B": {"extends": "A", "optimizer.lr": 0.2},
        "C": {"extends": "B", "optimizer.name": "adam"},
    }
    (tmp_path / "s.yaml").write_text(json.dumps({"run_dir": str(tmp_path), "sweep": {"variants": variants}}))
    _, second, third = (run.config for run in load_sweep(tmp_path / "s.yaml").runs)
    assert (second.epochs, second.optimizer.lr, second.optimizer.momentum) == (3, 0.2, 0.1)
    assert (third.epochs, third.optimizer.name, third.optimizer.lr) == (3, "adam", 0.001)


@pytest.mark.parametrize("dense", [LIST, {"optimizer.lr": 0.1}], ids=["tuned", "plain"])
def test_each_run_starts_from_the_model_of_its_own_seed_and_cell(lab, dense):
    tuned = {"model.weights": {"variant": "dense"}, "tune": {"optimizer.lr": [0.1, 1]}}
    lab.send(variants={"dense": dense, "later": tuned}, grid={"data.batch_size": [10, 20]})
    assert lab.finish().keys() == {"done"}
    for size in (10, 20):
        cell = cells(lab)[f"later batch_size={size}"]
        runs = configs(lab, cell.runs)
        origins = configs(lab, [Path(config["model"]["weights"]).name for config in runs])
        assert [(each["seed"], each["data"]["batch_size"]) for each in origins] == [(0, size)] * 3 + [(1, size)]
        assert {each["model"]["weights"] for each in origins} == {None}
    assert set(lab.starts.values()) == {1}


def test_runs_follow_a_new_winner_whose_model_they_start_from(lab):
    later = {"model.weights": {"variant": "SGD"}, "optimizer.lr": 0.5}
    for rates in ([0.01], [0.01, 0.1]):
        lab.send(rates=rates, others={"later": later})
        lab.finish()
    assert list(cells(lab)["later"].sources.values()) == cells(lab)["SGD"].final
    assert lab.runs("replaced") == [*seeds_of(0.01), *seeds_of(0.5, "later")]


def test_an_unchanged_file_gives_new_successors_to_a_model_that_has_trained_with_other_code(lab):
    variants = {"dense": {"optimizer.lr": 0.1}, "later": {"model.weights": {"variant": "dense"}, "optimizer.lr": 0.5}}
    lab.send(variants=variants, seeds=1)
    lab.finish()
    ((successor, origin),) = cells(lab)["later"].sources.items()
    status = lab.folder.run_dir(origin) / "status.json"  # as after `submit --outdated --only variant=dense`
    status.write_text(json.dumps(json.loads(status.read_text()) | {"code_checksum": "other"}))
    lab.send(variants=variants, seeds=1)
    assert list(cells(lab)["later"].sources.values()) == [origin]
    assert successor not in cells(lab)["later"].final


def test_only_also_submits_what_the_selected_variant_builds_on(lab):
    lab.send(others={"B": {"extends": "SGD", "epochs": 2}, "C": {"optimizer.lr": 0.5}}, only=["variant=B"])
    lab.finish()
    assert lab.runs() == [*seeds_of(0.1, "B"), *seeds_of(0.1)]


@pytest.mark.parametrize("dense", [LIST, {"optimizer.lr": 0.1}], ids=["tuned", "plain"])
@pytest.mark.parametrize("edit", [{"seeds": 2}, {"grid": {"epochs": [1, 2]}}], ids=["seed", "point"])
def test_only_also_submits_the_added_runs_that_the_selected_variant_starts_from(lab, dense, edit):
    later = {"model.weights": {"variant": "dense"}, "optimizer.lr": 0.5}
    sweep = {"variants": {"dense": dense, "later": later}, "seeds": 1, "grid": {"epochs": [1]}}
    lab.send(**sweep)
    lab.finish()
    lab.send(**sweep | edit, only=["variant=later"])
    lab.finish()
    assert [name for name, _, _ in lab.runs()].count("later") == 2
    assert set(lab.starts.values()) == {1}


def test_status_says_which_variants_only_has_left_with_their_earlier_settings(lab, capsys):
    def send_and_list(epochs, *only):
        tune = {"optimizer.lr": [0.01, 0.1]}
        others = {"B": {"extends": "A", "optimizer.momentum": 0.5}, "C": {"tune": tune}}
        lab.send(variants={"A": {"epochs": epochs, "tune": tune}, **others}, only=only, seeds=1)
        lab.finish()
        found = lab.status(capsys, as_json=True)["tuning"]["cells"]
        edited = [cell["variant"] for cell in found if cell["has_unsubmitted_edit"]]
        assert ("--only" in lab.status(capsys)) == bool(edited)
        return edited

    assert send_and_list(2) == []
    assert send_and_list(3, "variant=A") == ["B"]
    assert send_and_list(2, "variant=A") == []
    assert send_and_list(3, "variant=A") == ["B"]
    assert send_and_list(3) == []


def test_only_takes_no_winner_from_an_earlier_form_of_the_file(lab, capsys):
    others = {"B": {"extends": "SGD", "epochs": 2}, "C": {"extends": "B", "epochs": 3}}
    for rates, is_added in (([0.01], True), ([0.01], False), ([0.01, 0.1], True)):
        lab.send(rates=rates, others=others, only=["variant=C"], seeds=1)
        assert ("--only" in capsys.readouterr().err) == is_added
        lab.finish()
    assert lab.runs() == [("B", 0.1, 0), ("C", 0.1, 0), ("SGD", 0.1, 0)]


def test_status_names_a_diverged_run_that_others_start_from(lab, capsys):
    lab.send(variants={"dense": {"optimizer.lr": 0.1}, "later": {"model.weights": {"variant": "dense"}}}, seeds=1)
    (dense,) = lab.folder.runs()
    lab.outcome = lambda _: "diverged"
    lab.finish()
    assert lab.status(capsys, as_json=True)["tuning"]["cells"][0]["diverged_sources"] == [dense]
    assert lab.status(capsys).count(dense) == 2


def test_a_trial_never_validates_on_the_training_samples_of_its_first_model(tmp_path):
    later = {"model.weights": {"variant": "dense"}, "tune": {"optimizer.lr": [0.01]}}
    values = {"run_dir": str(tmp_path / "runs"), "epochs": 1, "model": {"widths": [8]}, "optimizer": {"name": "sgd"}}
    (tmp_path / "s.yaml").write_text(json.dumps(values | {"sweep": {"variants": {"dense": {}, "later": later}}}))
    assert submit_sweep(tmp_path / "s.yaml", [], "debug", dry_run=False, as_json=False) == 0
    (cell,) = json.loads((tmp_path / "runs/sweep/tuning.json").read_text())["cells"]
    (trial,) = cell["trials"][0]["runs"]
    own, first = (dict(np.load(tmp_path / "runs" / run / SAMPLES_FILE)) for run in (trial, cell["sources"][trial]))
    assert own.keys() == first.keys()
    for name in own:
        np.testing.assert_array_equal(own[name], first[name])


def test_a_script_climbs_and_keeps_its_own_keys(lab):
    def train(run_dir, _):
        config = yaml_io.load_yaml(run_dir / "config.yaml")
        logged = {"val/loss": abs(config["optimizer"]["lr"] - 0.1) + config["n"]}
        (run_dir / "status.json").write_text(json.dumps({"state": "done", "logged": logged}))
        h5py.File(run_dir / "record.h5", "w").close()

    lab._train = train
    words = ("--command", "echo {data} {optimizer} {seed} {n}", "--n", "9")
    lab.send(*words, variants={"A": CLIMB, "B": {"extends": "A", "n": 8}}, tuning={"proxy": {"n": 1}}, seeds=1)
    lab.finish()
    assert lab.runs() == [("A", 0.1, 0), ("B", 0.1, 0)]
    assert [config["n"] for config in configs(lab, [cells(lab)["A"].runs[0], *cells(lab)["B"].final])] == [1, 8]
    lab.send("--command", "echo {data} {optimizer} {seed} {extends}", variants={"C": {"extends": "A"}}, dry_run=True)


@pytest.mark.parametrize(
    ("sweep", "says"),
    [
        ({"variants": {"A": {"extends": "B"}, "B": {"model.weights": {"variant": "A"}}}}, "wait for each other"),
        ({"variants": {"Adam": {}, "B": {"extends": "Adan"}}}, "did you mean Adam"),
        ({"variants": {"A": {"model.weights": {"variant": "A"}}}}, "wait for each other"),
        ({"variants": {"A": {"model.weights": {"variant": None}}}}, "got null"),
        ({"variants": {"A": {"extends": ["B"]}}}, "name of one other variant"),
        ({"variants": {"A": {"tune": ["optimizer.weight_decay"]}}}, "start above 0"),
        ({"variants": {"A": {"tune": ["optimizer.lrr"]}}}, "optimizer.lrr"),
        ({"variants": {"A": {"tune": {"optimizer.lr": {"begin": 1}}}}}, "start, factor, min and max"),
        ({"variants": {"A": LIST, "B": {"extends": "A", "tune": {"optimizer.lr": {"min": "low"}}}}}, "min: got"),
        ({"variants": {"A": LIST, "B": {"extends": "A", "tune": {"optimizer.lr": {"factor": 0}}}}}, "factor: got"),
        ({"variants": {"A": {"tune": []}}}, "name each key once"),
        ({"variants": {"A": CLIMB}, "tuning": {"proxy": {"optimizer.lr": 1}}}, "which A tunes"),
        ({"variants": {"A": CLIMB}, "tuning": {"proxy": {"optimizer.LR": 1}}}, "which A tunes"),
        ({"variants": {"A": {"tune": ["epochs"]}}, "tuning": {"proxy": {"steps": 5}}}, "which A tunes"),
        ({"variants": {"A": CLIMB}, "tuning": {"proxy": {"stepz": 1}}}, "stepz"),
        ({"variants": {"A": CLIMB}, "halving": {}}, "does not combine"),
        (
            {"variants": {"A": {"grid": {"epochs": [1, 2]}}, "B": {"model.weights": {"variant": "A"}}}},
            "2 settings for B, which differ in epochs",
        ),
    ],
)
def test_a_mistake_is_refused_before_anything_is_written(lab, sweep, says):
    with pytest.raises(ConfigError, match=says):
        lab.send(**sweep)
    assert not lab.folder.path.exists()


@pytest.mark.parametrize(
    ("tune", "says"),
    [
        (["model.widths.0"], "give the whole list"),
        ({"optimizer.name": ["adam", "sgd"], "optimizer.eps": {}}, "eps.*sgd"),
    ],
)
def test_a_climb_that_cannot_start_says_why_and_submits_nothing(lab, tune, says):
    with pytest.raises(ConfigError, match=says):
        lab.send(variants={"A": {"tune": tune}})
    assert not lab.jobs
