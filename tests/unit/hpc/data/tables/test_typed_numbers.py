"""Numbers as people type them, and workbooks as people arrange them, give the samples of plain cells."""

import numpy as np
import pandas as pd
import pytest

from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data import PriorTraining, load_dataset, read_dataset
from structlearn.hpc.data.prediction_inputs import read_prediction_inputs
from structlearn.hpc.runtime.errors import RunError

N = 260
DRAW = np.random.default_rng(0)
PLAIN = pd.DataFrame(
    {
        "people": DRAW.integers(300, 3000, N),
        "income": DRAW.uniform(1, 9, N).round(2),
        "ratio": DRAW.integers(110, 990, N) * 10 + 1,
        "price": DRAW.integers(1000, 9000, N),
    }
).assign(ratio=lambda table: table.ratio / 1000)
NOTES = pd.DataFrame({"About": ["Census of 1990", "price"]})


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def typed(table, thousands=".", decimal=","):
    return table.astype(object).map(lambda value: f"{value:,}".translate({ord(","): thousands, ord("."): decimal}))


def save(table, name):
    if name.endswith(".xlsx"):
        table.to_excel(name, index=False)
    elif name.endswith(".json"):
        table.to_json(name, orient="records")
    else:
        table.to_csv(name, index=False, sep=";" if name.endswith(".txt") else ",")
    return name


def section(root, **keys):
    data = {"name": "tabular", "root": root, "target": "price", "task": "regression", **keys}
    return resolve_config({"data": data}).data


def assert_plain(root, plain=PLAIN, **keys):
    dataset = load_dataset(section(root, **keys), 0)
    assert dataset.fingerprint() == load_dataset(section(save(plain, "plain.csv")), 0).fingerprint()
    assert "ambiguous" not in dataset.notes[0]


FILES = ["t.xlsx", "t.json", "t.csv", "t.txt"]


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("marks", [".,", ",.", " ,", "\u202f,", "'.", "’."], ids=ascii)
def test_thousands_are_decided_by_the_other_columns(name, marks):
    assert_plain(save(typed(PLAIN, *marks), name))


@pytest.mark.parametrize("name", FILES)
def test_amounts_with_a_unit_show_the_decimal_mark(name):
    assert_plain(save(typed(PLAIN).assign(income=lambda table: table.income + " €"), name))


@pytest.mark.parametrize("name", FILES)
def test_the_decimal_mark_may_first_show_far_down(name):
    late = PLAIN[["people", "income", "price"]].astype(object)
    late.iloc[:240] = np.arange(720).reshape(240, 3).tolist()
    assert_plain(save(typed(late), name), late)


@pytest.mark.parametrize("marks", [".,", ",."])
@pytest.mark.parametrize("configured", [False, True])
def test_cells_that_are_numbers_stay_so_among_texts(marks, configured):
    mixed = typed(PLAIN, *marks).astype(object)
    mixed.iloc[::2] = PLAIN.astype(object).iloc[::2]
    assert_plain(save(mixed, "t.xlsx"), decimal=marks[1] if configured else None)


@pytest.mark.parametrize("name", ["t.xlsx", "t.csv"])
@pytest.mark.parametrize("marks", [".,", ",."])
def test_a_column_of_integers_with_hundreds_shows_its_thousands(name, marks):
    assert_plain(save(typed(PLAIN[["people", "price"]], *marks), name), PLAIN[["people", "price"]])


@pytest.mark.parametrize("name", ["t.xlsx", "t.csv"])
def test_numbers_that_nothing_decides_are_reported(name):
    odd = PLAIN[["people", "price"]] | 1
    save(typed(odd), name)
    assert "'people' is read as a fraction, not as thousands" in load_dataset(section(name), 0).notes[0]
    assert_plain(name, odd, decimal=",")


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("training", ["plain.csv", "typed.xlsx", "typed.txt"])
def test_an_ambiguous_file_for_a_model_gets_the_size_of_the_training_values(training, name):
    config = section(save(PLAIN if training == "plain.csv" else typed(PLAIN), training))
    metadata = load_dataset(config, 0).metadata()
    new = pd.DataFrame({"people": ["1.341", "471"], "income": ["3", "4"], "ratio": ["2", "5"], "price": ["2.500", "9"]})
    inputs = read_prediction_inputs(save(new, name), config, metadata).samples.inputs
    assert inputs.tolist() == [[1341, 3, 2], [471, 4, 5]]
    scored = read_dataset(section(name), 0, PriorTraining.for_evaluation(metadata)).train
    assert (scored.inputs.tolist(), scored.targets.tolist()) == (inputs.tolist(), [[2500], [9]])
    fractions = save(new.assign(people=["900", "471"], ratio=["2.125", "5"]), name)
    assert read_prediction_inputs(fractions, config, metadata).samples.inputs.tolist() == [[900, 3, 2.125], [471, 4, 5]]


@pytest.mark.parametrize("name", FILES)
def test_a_small_value_of_a_column_with_fractions_stays_a_fraction(name):
    masses = np.random.default_rng(0).lognormal(7, 2.5, N).round(3)
    config = section(save(PLAIN[["people", "price"]].assign(mass=masses), "plain.csv"))
    metadata = load_dataset(config, 0).metadata()
    new = save(pd.DataFrame({"people": ["471"], "mass": ["2.125"]}), name)
    assert read_prediction_inputs(new, config, metadata).samples.inputs.tolist() == [[471, 2.125]]


def test_rows_of_the_test_file_are_not_trained_on():
    save(PLAIN, "train.csv")
    save(PLAIN[:60], "test.csv")
    dataset = load_dataset(section(".", validation=0), 0)
    assert dataset.train.targets[:, 0].tolist() == PLAIN.price[60:].tolist()
    assert "60 of the 260 training samples are also in 'test'" in dataset.notes[1]


def workbook(hidden=(), **sheets):
    with pd.ExcelWriter("t.xlsx") as book:
        for name, table in sheets.items():
            table.to_excel(book, sheet_name=name, index=False, startrow=2)
        for name in hidden:
            book.sheets[name].sheet_state = "hidden"
        book.sheets[name]["A1"] = "A title"
    return "t.xlsx"


@pytest.mark.parametrize("target", ["price", None])
def test_the_sheet_with_the_table_is_read(target):
    assert_plain(workbook(["Old"], Old=PLAIN[:20], Empty=pd.DataFrame(), Notes=NOTES, Data=PLAIN), target=target)


def test_the_sheet_with_the_columns_is_read():
    config = section(workbook(Rates=PLAIN[["income", "ratio"]], Data=PLAIN))
    assert_plain("t.xlsx")
    inputs = read_prediction_inputs("t.xlsx", config, load_dataset(config, 0).metadata()).samples.inputs
    assert inputs[:, 0].tolist() == PLAIN.people.tolist()


@pytest.mark.parametrize(
    ("sheets", "message"),
    [
        ({"Notes": NOTES, "A": PLAIN, "B": PLAIN}, "not on the first sheet, 'Notes', and may be on any of 'A', 'B'"),
        ({"A": PLAIN[["income", "ratio"]], "B": PLAIN, "hidden": ["B"]}, r"'A' was read, not 'B' \(hidden\)"),
    ],
)
def test_an_error_names_the_sheets(sheets, message):
    with pytest.raises(RunError, match=f"{message}; to read another sheet, make it the first visible one"):
        load_dataset(section(workbook(**sheets)), 0)
