"""What the cells of a table become: inputs and classes, in training and for a trained network."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch

from structlearn.hpc import data
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config, validate_config
from structlearn.hpc.data import prediction_inputs, standardization
from structlearn.hpc.data.tables import tabular_dataset
from structlearn.hpc.runtime.errors import ConfigError, RunError

NAN = float("nan")


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def section(root: str = "t.csv", **keys: Any) -> Any:
    return resolve_config({"data": {"name": "tabular", "root": root, **keys}}).data


def write(**columns: Iterable[Any]) -> None:
    pd.DataFrame(columns).to_csv("t.csv", index=False)


def column(cells: str, **keys: Any) -> list[float]:
    write(x=cells.split("|"), y=np.arange(cells.count("|") + 1) % 2)
    return data.read_dataset(section(**keys), 0).train.inputs[:, 0].tolist()


def labels(cells: list[Any], name: str = "y", *, resumed: bool = False, **keys: Any) -> tuple[str, ...]:
    write(x=np.arange(len(cells)) / 2, **{name: cells})
    return data.read_dataset(section(**keys), 0, data.PriorTraining(resumed=resumed)).labels


def folder(files: dict[str, str], **keys: Any) -> data.DataSet:
    for name, text in files.items():
        Path(name).write_text(text, encoding="utf-8")
    return data.load_dataset(section(".", **{"validation": 0, **keys}), 0)


def predicted(trained: data.DataSet, given: Any) -> list[list[float]]:
    if isinstance(given, str):
        Path("new.csv").write_text(given, encoding="utf-8")
        given = "new.csv"
    return prediction_inputs.read_prediction_inputs(
        given, section(), json.loads(json.dumps(trained.metadata()))
    ).samples.inputs.tolist()


@pytest.mark.parametrize(
    ("cells", "values"),
    [
        ("$1,200.50|-$3.00|(4.00)|5.00-|\u22126", [1200.5, -3, -4, -5, -6]),
        ("1.200,5 €|3\u00a0000,25|7 %", [1200.5, 3000.25, 7]),
        ("1|NA||?|None|-|#DIV/0!|2", [1, *[NAN] * 6, 2]),
        ("yes|No||YES", [1, 0, NAN, 1]),
        ("True|False|", [1, 0, NAN]),
        ("0:30|18:15:00|1:30 PM", [0.5, 18.25, 13.5]),
        ("18.00.00|19.30.00", [18, 19.5]),
        ("2024-02-28|2024-03-01T12:00:00|2024-02-28 12:00+06:00|", [0, 2.5, 0.25, NAN]),
        ("31.01.2024|01.02.2024", [0, 1]),
        ("1/31/24 6:00 AM|2/1/24 6:00 PM", [0, 1.5]),
        ("31 Jan 2024|February 2, 2024|3-Feb-24 12:00", [0, 2, 3.5]),
        ("1749-01|1749-02", [0, 31]),
        ("10.0.0.1|10.0.0.2|10.0.0.1", [0, 1, 0]),
        ("1700000001|1700000004", [0, 3]),
        ("-5400000.375|-5400000.125|", [0, 0.25, NAN]),
        ("0.1|0.1|0.1", [0.1] * 3),
        ("2001|2002", [2001, 2002]),
    ],
)
def test_cells_become_numbers(cells: str, values: list[float]) -> None:
    np.testing.assert_equal(column(cells), np.float32(values))


@pytest.mark.parametrize(
    ("cells", "message", "keys", "values"),
    [
        ("1/2/2024|1/3/2024", "line 2.*data.day_first", {"day_first": True}, [0, 29]),
        ("1/2/2024|1/3/2024", "line 2.*data.day_first", {"day_first": False}, [0, 1]),
        ("1,500|2,250", "line 2.*data.decimal", {"decimal": ","}, [1.5, 2.25]),
        ("1,500|2,250", "line 2.*data.decimal", {"decimal": "."}, [1500, 2250]),
        ("1|2|lost|-999|", "line 4.*data.missing", {"missing": ["lost", -999]}, [1, 2, NAN, NAN, NAN]),
        ("1|2|3+", "line 4.*data.columns.categorical", {"columns": {"categorical": ["x"]}}, [0, 1, 2]),
    ],
)
def test_doubt_is_told_and_the_advice_works(cells: str, message: str, keys: Any, values: list[float]) -> None:
    with pytest.raises(RunError, match=message):
        column(cells)
    np.testing.assert_equal(column(cells, **keys), values)


@pytest.mark.parametrize(
    ("cells", "names"),
    [
        ("01 1 2", "01 1 2"),
        ("1_11 11_1 12", "11_1 12 1_11"),
        ("1E2 100 7B", "100 1E2 7B"),
        ("1.1 1.10", "1.1 1.10"),
        ("9007199254740993 9007199254740992", "9007199254740992 9007199254740993"),
        ("Inf Sup", "Inf Sup"),
        ("None mild - +", "+ - None mild"),
        ("+1 -1 1. 1.000e+01", "-1 1 10"),
    ],
)
def test_codes_stay_text(cells: str, names: str) -> None:
    assert labels(cells.split() * 3) == tuple(names.split())


@pytest.mark.parametrize("cell", ["", " ", "NA ", "nan", "?", "#N/A", "NULL", "None", "-"])
@pytest.mark.parametrize("task", ["classification", "regression"])
def test_a_missing_target_is_named_or_left_out(cell: str, task: str) -> None:
    with pytest.raises(RunError, match=r"the target 'y' is missing.* in line 4.*data.unlabelled: drop"):
        labels(["0", "1", cell, "1"], task=task)
    kept = data.read_dataset(section(task=task, unlabelled="drop"), 0).train
    assert (kept.inputs.flatten().tolist(), kept.targets.flatten().tolist()) == ([0, 0.5, 1.5], [0, 1, 1])


def test_na_is_a_class_if_the_user_says_so() -> None:
    assert labels(["NA", "EU"], missing=[]) == ("EU", "NA")


@pytest.mark.parametrize("classes", [("0", "1", "NA"), ("0", "1", "?"), ("?", "EU", "NA"), ("-", "0", "1")])
def test_a_mark_that_the_model_has_as_a_class_stays_one(classes: tuple[str, ...]) -> None:
    with pytest.raises(RunError, match="is missing"):
        labels(list(classes) * 3, resumed=True)
    source = data.read_dataset(section(), 0, data.PriorTraining(resumed=True, classes=classes))
    assert (source.labels, source.train.targets.tolist()) == (classes, [0, 1, 2] * 3)


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("y", [f"${i}.99" for i in range(30)] * 5),
        ("y", [f"{i},5" for i in range(30)] * 5),
        ("y", list(range(1000, 4000, 100)) * 5),
        ("rings", [*range(1, 30), *[9, 10] * 50]),
        ("score", list(range(101)) * 5),
    ],
)
def test_measurements_are_asked_about_before_a_run_begins(name: str, cells: list[Any]) -> None:
    with pytest.raises(RunError, match=r"set data\.task: regression"):
        labels(cells, name)
    assert labels(cells, name, task="regression") == (name,)
    assert len(labels(cells, name, columns={"categorical": [name]})) == len(set(cells))
    assert len(labels(cells, name, resumed=True)) == len(set(cells))


def test_many_classes_are_classes_but_names_of_rows_are_not() -> None:
    assert len(labels(list(range(100)) * 5)) == len(labels(list(range(100, 400, 3)) * 5, "class")) == 100
    with pytest.raises(RunError, match="too many for classes"):
        labels([f"person {i}" for i in range(50)])


PEOPLE = {
    "train.csv": "age,town,time,y\n10,Ulm,1700000001,no\n,Rome,1700000002,yes\n"
    "20,Ulm,1700000003,no\n90,,1700000004,yes\n",
    "test.csv": "y,time,Town,age\nyes.,1700000009,Oslo,\nno,,ULM,5\n",
}


def test_categories_and_medians_are_those_of_the_training_samples() -> None:
    found = folder(PEOPLE)
    assert found.metadata()["columns"] == ["age", "age is missing", "town=Rome", "town=Ulm", "town is missing", "time"]
    assert found.train.inputs.T.tolist() == [
        [10, 20, 20, 90], [0, 1, 0, 0], [0, 1, 0, 0], [1, 0, 1, 0], [0, 0, 0, 1], [0, 1, 2, 3],
    ]  # fmt: skip
    assert found.test.inputs.tolist() == [[20, 1, 0, 0, 0, 8], [5, 0, 0, 1, 0, 1.5]]
    assert found.test.targets.tolist() == [1, 0]
    assert found.notes[0] == (
        ".: 6 rows, 6 inputs, y has 2 classes (no, yes); a column for each value of town; missing cells in age, town; "
        "values that no training sample has in town (1 row)"
    )


def test_held_out_rows_add_no_category(monkeypatch: pytest.MonkeyPatch) -> None:
    write(x=range(20), y=range(20))
    config = section(task="regression", columns={"categorical": ["x"]})
    found = data.load_dataset(config, 0)
    assert found.input_shape == (len(found.train),)
    assert not found.test.inputs.any()
    assert "predicts y from 0 to 19" in found.notes[0]
    monkeypatch.setattr(tabular_dataset, "MAX_ONE_HOT_BYTES", 100)
    with pytest.raises(ConfigError, match=r"values of 'x' takes .* data.columns.ignore"):
        data.load_dataset(config, 0)


@pytest.mark.parametrize(
    ("columns", "keys", "inputs"),
    [
        ({"n": range(21), "x": [0.5, 1.5, 4.0] * 7}, {}, ["x"]),
        ({"x": [0.5, 1.5, 4.0] * 7, "PatientId": range(900, 837, -3)}, {}, ["x"]),
        ({"x": [0.5, 1.5, 4.0] * 7, "shop_id": [1, 2, 3] * 7, "grid": range(5, 26)}, {}, ["x", "shop_id", "grid"]),
        ({"patient_number": range(7, 70, 3), "reynolds_number": range(5, 26)}, {}, ["reynolds_number"]),
        ({"step": range(21)}, {}, ["step"]),
        ({"step": range(21), "x": [0.5, 1.5, 4.0] * 7}, {"columns": {"keep": ["step"]}}, ["step", "x"]),
        ({"n": range(21), "x": [0.5, 1.5, 4.0] * 7, "y": ["a", "", "b"] * 7}, {"unlabelled": "drop"}, ["x"]),
    ],
)
def test_row_numbers_are_no_input_unless_they_are_kept(columns: dict, keys: dict, inputs: list[str]) -> None:
    write(**(columns if "y" in columns else columns | {"y": ["a", "c", "b"] * 7}))
    assert data.load_dataset(section(**keys), 0).metadata()["columns"] == inputs


def test_integers_that_rise_through_sorted_classes_need_a_role() -> None:
    write(ticket=np.arange(5, 26) ** 2, x=[0.5, 1.5, 4.0] * 7, y=sorted("abc" * 7))
    with pytest.raises(RunError, match=r"'ticket'.*data.columns.ignore.*data.columns.keep"):
        data.load_dataset(section(), 0)
    assert data.load_dataset(section(columns={"ignore": ["ticket"]}), 0).metadata()["columns"] == ["x"]
    begun = data.load_dataset(section(columns={"keep": ["ticket"]}), 0).metadata()
    resumed = data.load_dataset(section(), 0, data.PriorTraining(resumed=True, recorded=begun))
    assert resumed.metadata()["columns"] == ["ticket", "x"]


def test_a_test_file_with_none_of_the_trained_categories_needs_a_key() -> None:
    files = {"train.csv": "sex,x,y\nmale,1.5,a\nfemale,2.5,b\n", "test.csv": "sex,x,y\nM,3.5,a\nF,4.5,b\n"}
    with pytest.raises(RunError, match=r"M, F.*female, male.*data.new_categories"):
        folder(files)
    allowed = folder(files, new_categories="allow")
    assert allowed.test.inputs.tolist() == [[0, 0, 3.5], [0, 0, 4.5]]
    resumed = data.load_dataset(section(".", validation=0), 0, data.PriorTraining(resumed=True))
    assert resumed.fingerprint() == allowed.fingerprint()


def test_a_begun_run_keeps_its_row_numbers() -> None:
    write(Id=range(1, 22), x=[0.5, 1.5, 4.0] * 7, y=["a", "c", "b"] * 7)
    begun = data.load_dataset(section(columns={"keep": ["Id"]}), 0)
    prior = data.PriorTraining(resumed=True, recorded=begun.metadata())
    assert data.load_dataset(section(), 0, prior).fingerprint() == begun.fingerprint()


def test_spellings_of_a_category_are_told() -> None:
    write(x=["cat", "Cat", "dog"] * 7, y=["a", "c", "b"] * 7)
    (note,) = data.load_dataset(section(), 0).notes
    assert "'Cat' and 'cat' count as two values" in note


@pytest.mark.parametrize("classes", [["Cat", "cat", "dog"], ["No", "no", "yes"]])
def test_classes_that_differ_in_spelling_need_to_be_declared(classes: list[str]) -> None:
    write(x=[0.5, 1.5, 4.0] * 7, y=classes * 7)
    with pytest.raises(RunError, match=rf"{classes[0]!r} and {classes[1]!r}.*data.columns.categorical"):
        data.load_dataset(section(), 0)
    assert data.load_dataset(section(columns={"categorical": ["y"]}), 0).metadata()["labels"] == classes
    assert data.load_dataset(section(), 0, data.PriorTraining(resumed=True)).metadata()["labels"] == classes


def test_new_rows_are_read_as_those_of_the_training(capsys: pytest.CaptureFixture[str]) -> None:
    trained = folder(PEOPLE)
    for given in (
        "time;more;town;age\n1700000006;x;Rome;7,5\n",
        "7.5,Rome,1700000006\n",
        pd.DataFrame({"town": ["Rome"], "time": [1700000006], "age": [7.5]}),
        np.array([[7.5, 0, 1, 0, 0, 1700000006]]),
    ):
        assert predicted(trained, given) == [[7.5, 0, 1, 0, 0, 5]]
    assert predicted(trained, "age,town,time\n1,Bern,1700000001\n") == [[1, 0, 0, 0, 0, 0]]
    assert "no training sample has in town (1 row)" in capsys.readouterr().err


def test_columns_without_names_keep_their_places_without_the_target() -> None:
    rows = "".join(f"{i % 2},{i}.5,{i},car {i}\n" for i in range(20))
    keys = {"target": 0, "overlap": "allow", "columns": {"keep": ["2"]}}
    trained = folder({"cars.data": rows, "cars.test": "|1x3 Cross validator\n" + rows}, **keys)
    for given in ("1,2.5,3,car\n", "2.5,3,car\n", "2.5,3\n"):
        assert predicted(trained, given) == [[2.5, 3]]


def test_a_network_whose_columns_are_not_known_gets_numbers_as_they_are() -> None:
    write(x=[1700000001, 1700000002], y=["01", "01"])
    source = data.read_dataset(section(), 0, data.PriorTraining.for_evaluation({"labels": ["1", "2"]}))
    assert (source.train.inputs.tolist(), source.labels) == ([[1.7e9]] * 2, ("1",))


@pytest.mark.parametrize(
    ("names", "valid"),
    [
        ("train.csv test.csv val.csv ._train.csv ._val.csv", 20),
        ("Training.tsv Testing.tsv dev.tsv", 20),
        ("dev_train.csv dev_test.csv", 2),
        ("train.csv test.csv train_notes.txt validation_log.txt", 2),
    ],
)
def test_parts_are_found_by_their_names(names: str, valid: int) -> None:
    assert len(folder(dict.fromkeys(names.split(), "x,y\n" + "1,a\n2,b\n" * 10), validation=0.1).valid) == valid


def test_a_test_file_without_the_target_is_told() -> None:
    with pytest.raises(RunError, match=r"test.csv: it lacks the target 'y'.* structlearn predict"):
        folder({"train.csv": "x,z,y\n1,1,a\n2,1,b\n", "test.csv": "x,z\n1,1\n"})


def test_statistics_of_many_rows_are_those_of_all_at_once() -> None:
    rows = torch.randn(5000, 40, generator=torch.Generator().manual_seed(0)) + torch.arange(40) ** 3
    rows[:, 1] = 0.1
    for ours, exact in zip(standardization.mean_std(rows), standardization.exact_mean_std(rows), strict=True):
        assert torch.equal(ours, exact.float())


@pytest.mark.parametrize(
    ("row", "task", "samples", "identity"),
    [
        ("{x},{y}", "classification", "017bba90", "e94b5ae778c2"),
        ("{x},0.1,{i},{y}.0", "classification", "50d4787a", "e94b5ae778c2"),
        ("{y},{i}e-3,{x}", "regression", "2f2f9b85", "2edacacf275d"),
    ],
)
def test_samples_and_identity_are_those_of_earlier_versions(row: str, task: str, samples: str, identity: str) -> None:
    Path("t.csv").write_text("".join(row.format(i=i, x=i * 37 % 50 / 7, y=i % 3) + "\n" for i in range(50)))
    config = validate_config({"data": {"name": "tabular", "root": "t.csv", "task": task}})
    begun = data.PriorTraining(resumed=True, recorded={"encoding": [{"name": name} for name in "012"]})
    assert (data.load_dataset(config.data, 0, begun).fingerprint(), compute_run_id(config)) == (samples, identity)
