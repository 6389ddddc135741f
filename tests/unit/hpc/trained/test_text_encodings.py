"""Runs on tables that are not in UTF-8, also those whose stored configuration has no `data.encoding`."""

from pathlib import Path

import numpy as np
import pytest

import structlearn
from structlearn.hpc.config import yaml_io
from structlearn.hpc.config.frozen_config import freeze_config
from structlearn.hpc.config.identity import compute_run_id
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.hpc.trained.stored_scores import name_other_data

WESTERN = ("thé", "café", "eau")
CYRILLIC = ("ёж", "кот", "аист")
"""Read as cp1252, the first sorts before the others; as cp1251, behind them."""


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_table(name, classes, encoding):
    rows = "".join(f"{row % 3 + row / 500},{classes[row % 3]}\n" for row in range(90))
    Path(name).write_text(f"size,kind\n{rows}", encoding)


def settings(epochs=3, **data):
    return {
        "run_dir": "run",
        "epochs": epochs,
        "data": {"name": "tabular", "root": "t.csv", "batch_size": 8, **data},
        "model": {"name": "mlp", "widths": [16]},
        "optimizer": {"name": "adam", "lr": 0.05},
    }


def train_without_storing_the_key(epochs):
    structlearn.train(settings(epochs, encoding="cp1252"))
    stored = yaml_io.load_yaml(Path("run/config.yaml"))
    del stored["data"]["encoding"]
    Path("run/config.yaml").write_text(yaml_io.dump_yaml(stored), "utf-8")


def test_a_cyrillic_table_has_its_class_names_and_a_utf8_file_is_not_garbled():
    write_table("t.csv", CYRILLIC, "cp1251")
    write_table("new.csv", CYRILLIC, "utf-8")
    structlearn.train(settings(encoding="cp1251"))
    found = structlearn.predict("run", "t.csv")
    assert found["class"].tolist() == list(CYRILLIC) * 30
    with pytest.raises(ConfigError, match=r"new\.csv.*data\.encoding: utf-8"):
        structlearn.predict("run", "new.csv")
    np.testing.assert_equal(structlearn.predict("run", "new.csv", encoding="utf-8"), found)


def test_a_stored_run_asks_for_the_key_and_stays_the_same_run():
    write_table("t.csv", WESTERN, "cp1252")
    train_without_storing_the_key(2)
    assert compute_run_id(resolve_config(settings())) == compute_run_id(resolve_config(settings(encoding="cp1252")))
    with pytest.raises(ConfigError, match=r"t\.csv: line 2.*data\.encoding.*config\.yaml"):
        structlearn.predict("run")
    own = structlearn.predict("run", encoding="cp1252")
    scores = structlearn.evaluate("run", {"encoding": "cp1252"})
    assert (scores["test_samples"], scores["test_accuracy"]) == (18, np.mean(own["class"] == own["target"]))
    structlearn.train(settings(3, encoding="cp1252"))
    assert structlearn.evaluate("run")["test_samples"] == 18


@pytest.mark.parametrize(
    ("header", "towns", "classes", "read_in"),
    [
        ("size,town,kind", ("north", "south", "west"), CYRILLIC, "cp1252"),
        ("size,town,kind", ("восток", "север", "юг"), ("a", "b", "c"), "cp1252"),
        ("size,town,kind", ("Ѓа", "Ќа", "юг"), ("a", "b", "c"), "latin-1"),
        ("размер,town,kind", ("north", "south", "west"), ("a", "b", "c"), "cp1252"),
    ],
    ids=["classes", "categories", "latin-1", "columns"],
)
def test_a_run_that_had_a_wrong_code_page_asks_for_that_one(header, towns, classes, read_in):
    rows = "".join(f"{row / 500},{towns[row % 3]},{classes[row % 3]}\n" for row in range(90))
    Path("t.csv").write_text(f"{header}\n{rows}", "cp1251")
    structlearn.train(settings(1, encoding=read_in))
    expected = structlearn.predict("run", "t.csv")
    commands = [
        lambda: structlearn.evaluate("run", {"encoding": "cp1251"}),
        lambda: structlearn.predict("run", encoding="cp1251"),
        lambda: structlearn.train(settings(2, encoding="cp1251")),
    ]
    if classes != CYRILLIC:  # the inputs depend on the names
        commands.append(lambda: structlearn.predict("run", "t.csv", encoding="cp1251"))
    for command in commands:
        with pytest.raises(RunError, match=rf"data\.encoding: {read_in}"):
            command()
    np.testing.assert_equal(structlearn.predict("run", "t.csv", encoding=read_in), expected)


def test_only_the_option_of_a_data_function_names_other_data():
    for name, data in (("table", settings()["data"]), ("function", {"name": "json:load"})):
        freeze_config(resolve_config({"run_dir": name, "data": data}))
    assert not name_other_data({"encoding": "ascii"}, [Path("table")]).name
    assert name_other_data({"encoding": "ascii"}, [Path("function")]).name == "encoding_ascii"
    assert name_other_data({"name": "json:load", "encoding": "ascii"}, [Path("table")]).name == "load_encoding_ascii"


@pytest.mark.parametrize("name", ["klingon", "hex", "rot13", "undefined", "", None])
def test_only_text_encodings_are_allowed(name):
    with pytest.raises(ConfigError, match=r"data\.encoding"):
        resolve_config(settings(encoding=name))


def test_a_data_function_gets_its_own_parameter():
    assert resolve_config({"data": {"name": "json:load", "encoding": "one-hot"}}).data.options == {
        "encoding": "one-hot"
    }
