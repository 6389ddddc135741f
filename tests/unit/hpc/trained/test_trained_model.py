"""Trained networks at work: scores and answers against the record, and against the network called by hand."""

import csv
import hashlib
import json
import sys

import cv2
import h5py
import numpy as np
import pytest
import torch

import structlearn
from structlearn.hpc.methods.final_model import load_finished_run
from structlearn.hpc.rank import run_rank as run
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.runtime.stop_signals import StopRequest
from structlearn.hpc.trained.predictions import predict, predict_to_file
from structlearn.hpc.trained.score_samples import evaluate
from tests.support.with_sgd import resolve_with_sgd

pytestmark = pytest.mark.device_ci

COLUMNS = ["a", "b", "c"]
RINGS = """
import torch


class Rings:
    classes = ["in", "out"]

    def __init__(self, radius):
        self.x = torch.randn(200, 2, generator=torch.Generator().manual_seed(1))
        self.targets = (self.x.norm(dim=1) > radius).long()

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i], self.targets[i]
"""
CLASSES = ["=1+1", "low", "-3"]
X = np.random.default_rng(0).normal(size=(300, 3)).astype(np.float32)
KIND = np.digitize(X @ [1, 2, 0], [-1, 1])
PRICE = 1e5 * (X @ [1, 2, 0]) + 3e6
RUNS = {
    "digits": {"data": {"name": "digits", "train_size": 320}},
    "alrao": {"data": {"name": "digits", "train_size": 320}, "optimizer": {"name": "alrao"}},
    "classes": {"data": {"name": "tabular", "root": "kinds.csv", "target": "kind"}},
    "prices": {"data": {"name": "tabular", "root": "prices.csv", "task": "regression"}},
    "own loss": {
        "data": {"name": "tabular", "root": "prices.csv", "task": "regression"},
        "loss": {"name": "torch.nn.functional:l1_loss"},
    },
    "photos": {
        "data": {"name": "images", "root": "photos", "size": 32, "batch_size": 8},
        "model": {"name": "cnn", "channels": [4, 4, 4], "hidden": [8]},
    },
    "own": {"data": {"name": "my_rings:Rings", "radius": 1.0}},
    "text": {"data": {"name": "text", "root": "text", "length": 9}, "model": {"name": "lstm", "hidden": 8}},
}


def table(path, heads, *columns):
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(heads)
        writer.writerows(zip(*columns, strict=True))
    return path


def photo(path, colour):
    path.parent.mkdir(parents=True, exist_ok=True)
    cv2.imwrite(str(path), np.full((40, 50, 3), colour, np.uint8))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("trained")
    table(made / "kinds.csv", [*COLUMNS, "kind"], *X.T.tolist(), [CLASSES[kind] for kind in KIND])
    table(made / "prices.csv", [*COLUMNS, "price"], *X.T.tolist(), PRICE.tolist())
    for number in range(20):
        photo(made / "photos" / "dark" / f"{number}.png", 2 * number)
        photo(made / "photos" / "light" / f"{number}.png", 255 - 2 * number)
    (made / "my_rings.py").write_text(RINGS)
    for part in ("train", "valid", "test"):
        (made / "text").mkdir(exist_ok=True)
        (made / "text" / f"{part}.txt").write_text("the quick brown fox jumps over the lazy dog. " * 20)
    return made


@pytest.fixture(scope="module")
def run_of(folder):
    """The folder of a finished run; each is trained once."""
    known = {}

    def find(name):
        if name not in known:
            known[name] = folder / "runs" / name
            usual = {"epochs": 4, "model": {"name": "mlp", "widths": [16]}, "run_dir": str(known[name])}
            assert run(resolve_with_sgd(usual | RUNS[name]), StopRequest(), progress="none") == 0
        return known[name]

    return find


@pytest.fixture(autouse=True)
def _there(folder, monkeypatch):
    monkeypatch.chdir(folder)


def content(run_dir):
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in run_dir.rglob("*") if path.is_file()}


@pytest.mark.parametrize("name", RUNS)
def test_a_run_scores_as_its_record_says_and_its_folder_stays(name, run_of):
    run_dir = run_of(name)
    before = content(run_dir)
    found = evaluate(run_dir)
    assert content(run_dir) == before
    with h5py.File(run_dir / "record.h5") as file:
        answer = file["epochs/epoch"][()].tolist().index(file.attrs["answer_epoch"])
        for part in ("valid", "test"):
            for key in ("loss", "accuracy"):
                recorded, score = file["epochs"][f"{part}_{key}"][answer], found[f"{part}_{key}"]
                assert score is None if np.isnan(recorded) else score == pytest.approx(recorded, rel=1e-4)
    assert found["test_samples"] > 0
    assert json.loads(json.dumps(found)) == found


def by_hand(run_dir, inputs):
    """The answers of the plain network, in the targets' own units."""
    ended = load_finished_run(run_dir)
    with torch.no_grad():
        scaled = (torch.from_numpy(inputs) - torch.tensor(ended.data["mean"])) / torch.tensor(ended.data["std"])
        return ended.model(scaled)


def test_other_data_count_whole_with_columns_and_classes_by_name(run_of, folder):
    few = KIND != 1  # in another order, the classes have other numbers
    names = [CLASSES[kind] for kind in KIND[few]]
    others = table(folder / "others.csv", ["kind", "c", "a", "b"], names, *X[few][:, [2, 0, 1]].T.tolist())
    found = evaluate(run_of("classes"), {"root": str(others), "target": "kind", "overlap": "allow"})
    labels = load_finished_run(run_of("classes")).data["labels"]
    best = by_hand(run_of("classes"), X[few]).argmax(1)
    right = np.mean([labels[each] == name for each, name in zip(best, names, strict=True)])
    assert (found["test_samples"], found["test_accuracy"]) == (few.sum(), pytest.approx(right))
    assert "valid_samples" not in found


def test_prices_of_other_data_are_scored_in_their_units(run_of, folder):
    others = table(folder / "more.csv", [*COLUMNS, "price"], *X[:50].T.tolist(), PRICE[:50].tolist())
    found = evaluate(run_of("prices"), {"root": str(others), "overlap": "allow"})
    errors = by_hand(run_of("prices"), X[:50])[:, 0].double().numpy() - PRICE[:50]
    assert found["test_loss"] == pytest.approx(np.mean(errors**2), rel=1e-3)
    assert found["test_accuracy"] is None


def test_a_function_of_ones_own_gives_other_data_with_other_options(run_of):
    assert evaluate(run_of("own"), {"radius": 1.0}) == evaluate(run_of("own"))
    found = evaluate(run_of("own"), {"radius": 0.5, "overlap": "allow"})
    inputs = sys.modules["my_rings"].Rings(0.5)
    right = (by_hand(run_of("own"), inputs.x.numpy()).argmax(1) == inputs.targets).double().mean()
    assert (found["test_samples"], found["test_accuracy"]) == (200, pytest.approx(right.item()))


def test_a_run_whose_data_were_moved_finds_its_test_samples(run_of, folder):
    (folder / "moved").mkdir()
    (folder / "moved" / "kinds.csv").write_bytes((folder / "kinds.csv").read_bytes())
    assert evaluate(run_of("classes"), {"root": "moved/kinds.csv"}) == evaluate(run_of("classes"))


def test_text_of_other_letters_is_numbered_as_in_training(run_of, folder):
    for part in ("train", "valid", "test"):
        (folder / "fox").mkdir(exist_ok=True)
        (folder / "fox" / f"{part}.txt").write_text("quick fox jumps. " * 20)
    labels, length = load_finished_run(run_of("text")).data["labels"], 9
    tokens = torch.tensor([labels.index(sign) for sign in "quick fox jumps. " * 20])
    count = (len(tokens) - 1) // length
    with torch.no_grad():
        answer = load_finished_run(run_of("text")).model(tokens[: count * length].view(count, length))
    loss = torch.nn.functional.cross_entropy(answer.flatten(0, 1), tokens[1 : count * length + 1]).item()
    assert evaluate(run_of("text"), {"root": "fox"})["test_loss"] == pytest.approx(loss, rel=1e-4)


@pytest.mark.parametrize(
    ("name", "heads", "data", "message"),
    [
        ("classes", [*COLUMNS, "kind"], {}, "does not know the class 'high'"),
        ("classes", ["a", "b", "d", "kind"], {}, "columns are a, b, d, but the network was trained on a, b, c"),
        (
            "prices",
            [*COLUMNS, "cost"],
            {"task": "regression"},
            "lacks the target 'price'.* as data.target",
        ),
        ("digits", [*COLUMNS, "kind"], {"name": "tabular"}, "does not know the class 'high'"),
        ("digits", [*COLUMNS, "cost"], {"name": "tabular", "task": "regression"}, "this is a regression"),
    ],
)
def test_data_that_do_not_suit_the_network_are_refused(name, heads, data, message, run_of, tmp_path):
    last = np.arange(40.0) if heads[-1] == "cost" else ["high" if "high" in message else "-3", "low"] * 20
    rows = table(tmp_path / "odd.csv", heads, *X[:40].T.tolist(), last)
    with pytest.raises(RunError, match=message):
        evaluate(run_of(name), {**data, "root": str(rows)})


def test_data_that_have_changed_are_told(run_of, folder):
    run_dir = run_of("classes")
    kept = (folder / "kinds.csv").read_text()
    (folder / "kinds.csv").write_text(kept + "0,0,0,low\n")
    try:
        for use in (evaluate, predict):
            with pytest.raises(RunError, match="not those that the run was trained on"):
                use(run_dir)
        (folder / "kinds.csv").unlink()
        with pytest.raises(ConfigError, match=r"kinds.csv does not exist"):
            evaluate(run_dir)
    finally:
        (folder / "kinds.csv").write_text(kept)


# --- answers -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", ["csv", "csv with targets", "csv without names", "npz", "frame", "array"])
def test_answers_are_those_of_the_network(form, run_of, tmp_path):
    match form:
        case "csv":
            given = table(tmp_path / "x.csv", ["b", "note", "a", "c"], X[:, 1], ["free"] * 300, X[:, 0], X[:, 2])
        case "csv with targets":
            given = table(tmp_path / "x.csv", [*COLUMNS, "kind"], *X.T.tolist(), ["low"] * 300)
        case "csv without names":
            given = table(tmp_path / "x.csv", X[0].tolist(), *X[1:].T.tolist())
        case "npz":
            given = tmp_path / "x.npz"
            np.savez(given, x=X)
        case "frame":
            given = pytest.importorskip("pandas").DataFrame(X[:, ::-1], columns=COLUMNS[::-1]).assign(note="free")
        case _:
            given = X
    found = structlearn.predict(run_of("classes"), given, probabilities=True)
    shares = by_hand(run_of("classes"), X).softmax(1)
    assert found["probabilities"] == pytest.approx(shares.numpy(), abs=1e-5)
    assert found["class"].tolist() == found["outputs"][shares.argmax(1)].tolist()
    assert found["probability"] == pytest.approx(shares.amax(1).numpy(), abs=1e-5)
    assert sorted(found["outputs"]) == sorted(CLASSES)
    assert "target" not in found


def test_prices_come_in_their_units(run_of):
    found = predict(run_of("prices"), X)
    assert found["prediction"] == pytest.approx(by_hand(run_of("prices"), X)[:, 0].numpy(), rel=1e-4)
    assert np.abs(found["prediction"] - PRICE).mean() < PRICE.std()


@pytest.mark.parametrize("name", ["digits", "prices", "photos", "text"])
def test_a_runs_own_test_samples_come_with_their_targets(name, run_of):
    found, scores = predict(run_of(name)), evaluate(run_of(name))
    assert len(found["sample"]) == scores["test_samples"]
    if "prediction" in found:
        assert ((found["prediction"] - found["target"]) ** 2).mean() == pytest.approx(scores["test_loss"], rel=1e-4)
    else:
        assert (found["class"] == found["target"]).mean() == pytest.approx(scores["test_accuracy"])


def test_images_need_no_folders_of_classes(run_of, tmp_path):
    photo(tmp_path / "new" / "night.png", 3)
    photo(tmp_path / "new" / "deep" / "day.jpg", 250)
    found = predict(run_of("photos"), tmp_path / "new")
    assert found["sample"].tolist() == ["new/deep/day.jpg", "new/night.png"]
    assert found["class"].tolist() == ["light", "dark"]
    assert predict(run_of("photos"), tmp_path / "new" / "night.png")["class"].tolist() == ["dark"]


def test_a_table_for_a_spreadsheet_has_no_formulas(run_of, tmp_path):
    found = predict(run_of("classes"), X, probabilities=True)
    predict_to_file(run_of("classes"), X, tmp_path / "answers.csv", probabilities=True)
    with (tmp_path / "answers.csv").open(newline="") as file:
        heads, *rows = csv.reader(file)
    assert heads == ["sample", "class", "probability", *(f"probabilities.{name}" for name in found["outputs"])]
    assert {row[1] for row in rows} == {"'=1+1", "low", "-3"}
    assert [float(row[2]) for row in rows] == pytest.approx(found["probability"], rel=1e-6)
    predict_to_file(run_of("classes"), X, tmp_path / "answers.npz", probabilities=True)
    with np.load(tmp_path / "answers.npz", allow_pickle=False) as file:
        assert all((file[key] == found[key]).all() for key in found)


def test_a_sequence_has_a_column_for_each_place_and_no_csv_for_more(run_of, tmp_path):
    predict_to_file(run_of("text"), None, tmp_path / "answers.csv", probabilities=False)
    assert (tmp_path / "answers.csv").read_text().startswith("sample,class.0,class.1,")
    with pytest.raises(ConfigError, match=r"give a file .npz"):
        predict_to_file(run_of("text"), None, tmp_path / "answers.csv", probabilities=True)


@pytest.mark.parametrize(
    ("name", "given", "message"),
    [
        ("classes", "nowhere", "there is no such file or folder"),
        ("classes", "photos", r"takes samples of the form \(3,\)"),
        ("photos", "text", "there are no images"),
        ("classes", X[:, :2], r"have the shape \(2,\), but those of training \(3,\)"),
        ("classes", X[:0], "are none"),
        ("text", np.full((2, 9), 0.5), "have fractions"),
    ],
)
def test_inputs_of_another_form_are_refused(name, given, message, run_of):
    with pytest.raises(ConfigError, match=message):
        predict(run_of(name), given)
