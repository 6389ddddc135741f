"""NA in a target is missing, unless a key or a trained model has it as a class."""

import pandas as pd
import pytest
import torch

from structlearn.hpc.config.sections.data import Tabular
from structlearn.hpc.data import PriorTraining, load_dataset, read_dataset
from structlearn.hpc.runtime.errors import RunError

WRITERS = {
    "plain.csv": lambda frame, path: frame.to_csv(path, index=False),
    "windows.csv": lambda frame, path: frame.to_csv(path, index=False, sep=";", decimal=",", encoding="utf-16"),
    "book.xlsx": lambda frame, path: frame.to_excel(path, index=False),
    "rows.jsonl": lambda frame, path: frame.to_json(path, orient="records", lines=True),
    "rows.parquet": lambda frame, path: frame.astype(str).to_parquet(path),
}


def write(path, regions, **keys):
    """Write a table with three classes, whose inputs have NA too, and return its section."""
    columns = {"size": [1.5, 2.25, "NA", 4.5, 7.0] * 12, "shop": ["a", "NA", "b", "a"] * 15, "region": regions * 20}
    WRITERS.get(path.name, WRITERS["plain.csv"])(pd.DataFrame(columns), path)
    if path.name == "windows.csv":
        keys["encoding"] = "utf-16"
    return Tabular(name="tabular", root=str(path), **keys)


@pytest.mark.parametrize("name", WRITERS)
def test_na_among_words_is_refused_but_stays_the_class_of_a_begun_run(tmp_path, name):
    plain = load_dataset(write(tmp_path / name, ["EU", "NB", "SA"]), 0)
    section = write(tmp_path / name, ["EU", "NA", "SA"])
    with pytest.raises(RunError, match=r"data\.unlabelled: drop.*data\.missing: \[\]"):
        load_dataset(section, 0)
    dataset = load_dataset(section, 0, PriorTraining(resumed=True, classes=("EU", "NA", "SA")))
    assert dataset.labels == ("EU", "NA", "SA")
    assert dataset.metadata()["columns"] == plain.metadata()["columns"]
    assert torch.equal(dataset.train.inputs[:], plain.train.inputs[:])


@pytest.mark.parametrize(
    ("keys", "labels"), [({"missing": ()}, ("EU", "NA", "SA")), ({"unlabelled": "drop"}, ("EU", "SA"))]
)
def test_the_keys_that_the_error_names_settle_it(tmp_path, keys, labels):
    dataset = load_dataset(write(tmp_path / "t.csv", ["EU", "NA", "SA"], **keys), 0)
    assert dataset.labels == labels


@pytest.mark.parametrize("regions", [["EU", "SA", ""], ["EU", "SA", "NaN"], ["EU", "SA", "?"], ["0", "1", "NA"]])
def test_a_target_that_is_certainly_missing_is_refused(tmp_path, regions):
    with pytest.raises(RunError, match=r"'region' is missing.* in line 4"):
        load_dataset(write(tmp_path / "t.csv", regions), 0)


def test_held_out_rows_have_the_class_only_if_training_had_it(tmp_path):
    without = load_dataset(write(tmp_path / "train.csv", ["EU", "AF", "SA"]), 0)
    section = write(tmp_path / "test.csv", ["EU", "NA", "SA"])
    with_na = load_dataset(section, 0, PriorTraining(resumed=True, classes=("EU", "NA", "SA")))
    assert read_dataset(section, 0, PriorTraining.for_evaluation(with_na.metadata())).labels == with_na.labels
    with pytest.raises(RunError, match="'region' is missing"):
        read_dataset(section, 0, PriorTraining.for_evaluation(without.metadata()))
    with pytest.raises(RunError, match=r"test\.csv: the target 'region' is missing"):
        load_dataset(Tabular(name="tabular", root=str(tmp_path)), 0)
