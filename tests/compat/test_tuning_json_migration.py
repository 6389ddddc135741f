"""A study of an earlier release: its ended climbs stay ended, and the others continue under today's climb."""

import json
import math
import shutil

import pytest

from structlearn.arguments.tuning_file import StoredCell, Trial, TuningFile
from structlearn.arguments.tuning_messages import Edge
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.climb.strategy import PatternSearch
from structlearn.jobs.sweep.search.tuning.state import Study
from structlearn.tuning_loader import encode_tuning_file, parse_tuning_file
from tests.support.study_lab import Lab, seeds_of

CLIMB = {"optimizer.lr": 0.0125, "tune": ["optimizer.lr"]}
PROXY = {"proxy": {"epochs": 1}}
OLD_RATES = [0.0125, 0.025, 0.4]
"""The trials of a climb that is not today's. The second one wins, although 0.1 would be better."""


def climb_otherwise(search):
    search._rounds.run([(0,), (2,)])
    search._rounds.run([(10,)])


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr("structlearn.jobs.sweep.file.training_runs.check_config", lambda *_: None)
    lab = Lab(tmp_path, monkeypatch)
    lab.accuracy = lambda config: 0.9 - abs(math.log10(config["optimizer"]["lr"] / 0.09)) / 10
    return lab


def store_old_study(lab, monkeypatch, *, finish=True, variant=CLIMB, **sweep):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(PatternSearch, "climb", climb_otherwise)
        lab.send(variants={"SGD": variant}, **sweep)
        if finish:
            lab.finish()
        else:
            while len(tried(lab)) < len(OLD_RATES):
                lab.step()
    edit_file(lab, climb_version=1)


def edit_file(lab, **values):
    lab.folder.tuning_file.write_text(json.dumps(json.loads(lab.folder.tuning_file.read_text()) | values))


def tried(lab, position=0):
    return [trial.values["optimizer.lr"] for trial in Study.read(lab.folder).cells[position].trials]


@pytest.mark.parametrize("has_lost_trials", [False, True])
def test_an_ended_climb_gives_its_winner_further_seeds(lab, monkeypatch, has_lost_trials):
    store_old_study(lab, monkeypatch)
    for run in Study.read(lab.folder).cells[0].trial_runs if has_lost_trials else ():
        shutil.rmtree(lab.folder.run_dir(run))
    for seeds in (2, 3, 4):
        lab.send(variants={"SGD": CLIMB}, seeds=seeds)
        lab.finish()
        assert (tried(lab), lab.runs()) == (OLD_RATES, seeds_of(0.025, seeds=range(seeds)))
    assert (lab.starts.total(), Study.read(lab.folder).changes) == (len(OLD_RATES) + 4, [])


def test_an_ended_climb_serves_a_new_name_and_further_lengths_on_its_proxy(lab, monkeypatch):
    store_old_study(lab, monkeypatch, tuning=PROXY, grid={"epochs": [2, 3]})
    lab.send(variants={"New": CLIMB}, tuning=PROXY, grid={"epochs": [2, 3, 4]})
    lab.finish()
    assert [tried(lab, position) for position in range(3)] == [OLD_RATES] * 3
    assert lab.runs() == sorted(seeds_of(0.025, "New") * 3)


def test_an_ended_climb_returns_with_its_tune(lab, monkeypatch):
    store_old_study(lab, monkeypatch)
    lab.send(variants={"SGD": {"optimizer.lr": 0.1}})
    assert Study.read(lab.folder) is None
    lab.send(variants={"SGD": CLIMB})
    assert tried(lab) == OLD_RATES


def test_a_further_variant_gets_todays_climb(lab, monkeypatch):
    store_old_study(lab, monkeypatch)
    lab.send(variants={"SGD": CLIMB, "B": CLIMB | {"epochs": 2}})
    lab.finish()
    assert (tried(lab), lab.runs()) == (OLD_RATES, seeds_of(0.1, "B") + seeds_of(0.025))


@pytest.mark.parametrize(
    "sweep",
    [
        {"variants": {"SGD": CLIMB | {"tune": {"optimizer.lr": {"max": 0.8}}}}},
        {"variants": {"SGD": CLIMB | {"optimizer.lr": 0.025}}},
        {"variants": {"SGD": CLIMB | {"epochs": 2}}},
        {"variants": {"SGD": CLIMB}, "tuning": {"seeds": 2}},
    ],
    ids=["tune", "start", "setting", "seeds of trials"],
)
def test_another_search_gets_todays_climb_and_the_first_file_its_winner_again(lab, monkeypatch, sweep):
    store_old_study(lab, monkeypatch)
    lab.send(**sweep)
    lab.finish()
    assert (lab.runs(), max(lab.starts.values())) == (seeds_of(0.1), 1)
    lab.send(variants={"SGD": CLIMB})
    assert (lab.jobs, lab.runs()) == ({}, seeds_of(0.025))


def test_an_ended_climb_whose_results_change_climbs_again(lab, monkeypatch):
    store_old_study(lab, monkeypatch, variant=CLIMB | {"tune": {"optimizer.lr": {"max": 1.6}}})
    lab.send("--monitor", "valid_loss", variants={"SGD": CLIMB | {"tune": {"optimizer.lr": {"max": 1.6}}}})
    lab.finish()
    study = Study.read(lab.folder)
    assert (lab.runs(), study.ended_climbs, len(study.changes)) == (seeds_of(1.6), [], 1)


def test_a_study_that_has_lost_its_file_climbs_on_with_its_runs(lab, monkeypatch):
    store_old_study(lab, monkeypatch)
    lab.folder.tuning_file.unlink()
    lab.send(variants={"SGD": CLIMB})
    lab.finish()
    assert (lab.runs(), max(lab.starts.values())) == (seeds_of(0.1), 1)


@pytest.mark.parametrize("is_submitted", [False, True], ids=["by its jobs", "by submit"])
def test_an_unfinished_climb_continues_with_its_runs_and_says_so_once(lab, monkeypatch, capsys, is_submitted):
    store_old_study(lab, monkeypatch, finish=False)
    capsys.readouterr()
    if is_submitted:
        lab.send(variants={"SGD": CLIMB})
    lab.finish()
    lab.send(variants={"SGD": CLIMB})
    assert (lab.jobs, lab.runs(), max(lab.starts.values())) == ({}, seeds_of(0.1), 1)
    (sentence,) = Study.read(lab.folder).changes
    assert "".join(capsys.readouterr()).count(sentence) == 1


def test_the_file_of_a_later_release_is_refused(lab):
    lab.send(variants={"SGD": CLIMB})
    edit_file(lab, climb_version=4)
    with pytest.raises(ConfigError, match="use the release"):
        Study.read(lab.folder)


def test_the_sentences_of_version_0_4_become_fields_and_stay():
    edges = [Edge("limit", numbers=[30, 1, 2]), Edge("chance"), Edge("range", "optimizer.lr", 0.9, numbers=[0.001, 10])]
    stored = StoredCell("A", "A", {}, {"x": [1]}, [Trial({"x": 1})], edge_facts=edges)
    file = encode_tuning_file(TuningFile([stored]))
    del file["cells"][0]["edge_facts"]
    (cell,) = parse_tuning_file(json.dumps(file)).cells
    kinds = [(edge.kind, edge.name) for edge in cell.edge_facts]
    assert kinds == [("limit", ""), ("chance", ""), ("value", "optimizer.lr")]
    assert cell.edges == stored.edges
