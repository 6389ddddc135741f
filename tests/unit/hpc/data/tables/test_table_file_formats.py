"""JSON and xlsx give the samples that the same table gives as csv, and every row of a table gets a prediction."""

import gzip
import json
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from structlearn.hpc import data
from structlearn.hpc.config.data_files.locate import locate_data_files
from structlearn.hpc.config.loading import resolve_config
from structlearn.hpc.data import prediction_inputs
from structlearn.hpc.runtime.errors import RunError

N = 40
TABLE = pd.DataFrame(
    {
        "size": [np.nan if i == 0 else i * 0.137 for i in range(N)],
        "zip": [["01", "1", "A, b"][i % 3] for i in range(N)],
        "day": [f"2024-01-{1 + i % 28:02}" for i in range(N)],
        "member": [i % 3 == 0 for i in range(N)],
        "time": [1_700_000_000_000 + i for i in range(N)],
        "outcome": [["stay", "départ"][i % 2] for i in range(N)],
    }
)
RECORDS = [{key: value for key, value in row.items() if not pd.isna(value)} for row in TABLE.to_dict("records")]
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in RECORDS)


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def section(root: str = "t.csv", **keys: Any) -> Any:
    return resolve_config({"data": {"name": "tabular", "root": root, **keys}}).data


def workbook(path: str, **keys: Any) -> None:
    with Path(path).open("wb") as file, pd.ExcelWriter(file, engine="openpyxl") as book:
        TABLE.assign(day=pd.to_datetime(TABLE["day"])).to_excel(book, index=False, **keys)
        if keys:
            book.sheets["Sheet1"]["B1"] = "Customers"
            TABLE[:2].to_excel(book, sheet_name="Notes")


def as_bytes(content: str | bytes) -> Any:
    return lambda path: Path(path).write_bytes(content.encode() if isinstance(content, str) else content)


FORMATS = {
    "t.jsonl": as_bytes(LINES),
    "lines.txt": as_bytes(LINES.replace("\n", "\r\n\r\n").encode("utf-8-sig")),
    "lines.csv": as_bytes(LINES.encode("utf-16")),
    "t.ndjson.gz": as_bytes(gzip.compress(LINES.encode())),
    "array.json": as_bytes(json.dumps(RECORDS)),
    "array.txt": as_bytes(json.dumps(RECORDS, indent=2)),
    "wrapped.json": as_bytes(json.dumps({"version": 1, "data": RECORDS})),
    "rows.txt": as_bytes("\n".join(map(json.dumps, [list(TABLE), *TABLE.to_numpy().tolist()]))),
    **{
        f"{orient}.json": as_bytes(TABLE.to_json(orient=orient, double_precision=15))
        for orient in ("columns", "index", "split", "records")
    },
    "t.xlsx": workbook,
    "book.csv": workbook,
    "title.xlsx": lambda path: workbook(path, startrow=2, startcol=1),
}


@pytest.mark.parametrize("name", FORMATS)
def test_a_format_gives_the_samples_of_the_csv_file(name: str) -> None:
    TABLE.to_csv("t.csv", index=False)
    FORMATS[name](name)
    sections = {"t.csv": section(), name: section(name, encoding="utf-16" if name == "lines.csv" else "utf-8")}
    clean, other = (data.load_dataset(each, 0) for each in sections.values())
    assert (other.fingerprint(), other.metadata()) == (clean.fingerprint(), clean.metadata())
    assert ("'Notes'" in other.notes[0]) == (name == "title.xlsx")
    rows = [
        prediction_inputs.read_prediction_inputs(path, config, clean.metadata()).samples.inputs.tolist()
        for path, config in sections.items()
    ]
    assert (len(rows[1]), rows[1]) == (N, rows[0])


def test_nested_and_omitted_keys_keep_the_target_last() -> None:
    rows = [{"a": {"b": i}, ("c", "d")[i % 2]: 0.5, "y": "uv"[i % 2]} for i in range(20)]
    Path("t.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert data.load_dataset(section("t.jsonl"), 0).metadata()["table"]["names"] == ["a.b", "c", "d", "y"]


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("t.txt", LINES + '{"size": 1,\n', "line 42 is not valid JSON.* starts in line 41"),
        ("t.jsonl", LINES + "7\n", "line 41 is 7, but every row must be a JSON object"),
        ("t.jsonl", LINES + '\n{"size": Infinity, "outcome": "stay"}', "line 42, column 'size': 'inf' where a finite"),
        ("t.json", json.dumps([*RECORDS, {"size": 1}]), "'outcome' is missing in record 41"),
        ("t.json", "[[1, 2], [3]]", "record 2 has 1 values"),
        ("t.json", "[]", "empty"),
        ("t.json", "{}", "empty"),
    ],
    ids=lambda each: ascii(each[-12:]),
)
def test_errors_in_json_name_their_position(name: str, content: str, message: str) -> None:
    Path(name).write_text(content, encoding="utf-8")
    with pytest.raises(RunError, match=message):
        data.load_dataset(section(name), 0)


@pytest.mark.parametrize("ending", ["tsv", "jsonl", "xlsx"])
def test_side_files_in_a_folder_are_no_parts(ending: str) -> None:
    for name in (f"train.{ending}", f"test.{ending}", "train_stats.json", "valid_log.json", "~$train.xlsx"):
        Path(name).touch()
    assert locate_data_files(section(".")) == {"train": Path(f"train.{ending}"), "test": Path(f"test.{ending}")}


# --- a prediction for every row ------------------------------------------------------------------------

SHOPS = "shop,amount,y\n" + "north,1,a\nsouth,3,b\n" * 10
NORTH, SOUTH, EMPTY = [1, 0, 1], [0, 1, 3], [0, 0, 2]
AMOUNTS = "amount,y\n" + "1,a\n3,b\n" * 10
WORDS = "north,red,a\nsouth,blue,b\n" * 10


def predicted(training: str, given: Any, **keys: Any) -> list[list[float]]:
    Path("t.csv").write_text(training)
    config = section(validation=0, **keys)
    about = json.loads(json.dumps(data.load_dataset(config, 0).metadata()))
    if isinstance(given, str):
        Path("new.csv").write_text(given)
    return prediction_inputs.read_prediction_inputs(
        "new.csv" if isinstance(given, str) else given, config, about
    ).samples.inputs.tolist()


@pytest.mark.parametrize(
    ("training", "given", "rows"),
    [
        (SHOPS, "shop,amount\nnorth,1\nNA,NA\nsouth,3\n", [NORTH, EMPTY, SOUTH]),
        (SHOPS, "shop,amount\n,\nnorth,1\n\n,\n", [EMPTY, NORTH, EMPTY]),
        (SHOPS, "shop\tamount\n\t\nnorth\t1\n\t\nsouth\t3\n", [EMPTY, NORTH, EMPTY, SOUTH]),
        (SHOPS, "id,shop,amount\n1,north,1\n#2,south,3\n3,,\n4,,\n", [NORTH, SOUTH, EMPTY, EMPTY]),
        (SHOPS, "shop,amount\nnorth,1\nnorth,1\nTotal,2\n", [NORTH, NORTH, EMPTY]),
        (SHOPS, "Shops,\nshop,amount\n,kg\nnorth,1\n", [NORTH]),
        (SHOPS, "NA,NA\nnorth,1\n", [EMPTY, NORTH]),
        (SHOPS, ",\nnorth,1\n", [EMPTY, NORTH]),
        (SHOPS, "north,\nsouth,3\n", [[1, 0, 2], SOUTH]),
        (SHOPS, '{"shop": "north", "amount": 1}\n{}\n{"amount": 3, "shop": "south"}', [NORTH, EMPTY, SOUTH]),
        (SHOPS, '{"shop": "north", "amount": 1, "note": "cut \\ud83d"}', [NORTH]),
        (SHOPS.replace("\n", "\nname,kilograms,word\n", 1), "shop,amount\nname,kilograms\nnorth,1\n", [NORTH]),
        (AMOUNTS, 'amount\n\n1\n\n""\nNA\n3\n\n', [[2], [1], [2], [2], [2], [3], [2]]),
        (AMOUNTS, "\r\n1\r\n\r\n3\r\n", [[2], [1], [2], [3]]),
        (AMOUNTS.replace(",", ",0;").replace("t,0;", "t;"), "amount\n1,5\n2,5\n", [[1.5], [2.5]]),
        ("town,y\n" + "New York,a\nLa Paz,b\n" * 9, "town\nNew York\n\nLa Paz\n", [[0, 1], [0, 0], [1, 0]]),
        (WORDS, "north,red\nsouth,blue\n", [[1, 0, 0, 1], [0, 1, 1, 0]]),
        ("p,q,y\n" + WORDS, "q,p\nred,north\n", [[1, 0, 0, 1]]),
        ("a,b,c,y\n" + "1,1,1,u\n3,3,3,v\n" * 10, ",,5\n1,1,1\n", [[2, 2, 5], [1, 1, 1]]),
        (SHOPS, pd.DataFrame({"amount": [1, None], "shop": ["north", None]}), [NORTH, EMPTY]),
    ],
    ids=lambda each: ascii(each)[:30] if isinstance(each, str) else "",
)
def test_every_row_is_an_input(training: str, given: Any, rows: list[list[float]]) -> None:
    assert predicted(training, given) == rows


def test_the_header_key_of_the_training_costs_no_row() -> None:
    assert predicted("0,1,2\n" + "1,1,a\n3,3,b\n" * 9, "5,6\n7,8\n", header=True) == [[5, 6], [7, 8]]


@pytest.mark.parametrize(
    ("training", "given", "line"),
    [
        (SHOPS, "shop,amount\nnorth,n.d\nsouth,3\nnorth,1\n", 2),
        (SHOPS, "shop,amount\neast,unknown\nsouth,3\nnorth,1\n", 2),
        (SHOPS, "north,unknown\nsouth,3\nsouth,1\n", 1),
        (AMOUNTS, "amount\nunknown\n\n3\n", 2),
    ],
    ids=range(4),
)
def test_a_first_row_with_a_word_for_a_number_is_no_header(training: str, given: str, line: int) -> None:
    with pytest.raises(RunError, match=f"line {line}, column .* where a finite number is needed"):
        predicted(training, given)


def test_lines_that_get_no_prediction_are_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert predicted(SHOPS, "shop,amount\n,kg\n# north,1\nsouth,3\n,\nnorth,1\n") == [SOUTH, EMPTY, NORTH]
    said = capsys.readouterr().err
    assert "skipped line 2, 'kg'; skipped the comment in line 3; 1 row without any value" in said


@pytest.mark.parametrize(("task", "bad"), [("regression", np.nan), ("classification", np.inf)])
def test_a_bad_target_in_an_npz_file_is_named_by_its_index(task: str, bad: float) -> None:
    np.savez("t.npz", x=np.ones((20, 2)), y=np.where(np.arange(20) == 7, bad, np.arange(20) % 2))
    with pytest.raises(RunError, match=r"y\[7\]"):
        data.load_dataset(section("t.npz", task=task), 0)
