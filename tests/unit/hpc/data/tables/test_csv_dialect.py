"""One table in the forms that programs and people write: each gives the same values, or a message."""

import gzip
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from structlearn.hpc.data.tables.frame_converter import TableOptions
from structlearn.hpc.data.tables.table_file import Table, read_table
from structlearn.hpc.runtime.errors import ConfigError, RunError

HEAD = "a,b,kind\n"
BODY = "5.5,3,thé\n-4.25,7,tea\n6.5,1,thé\n1.5,2,tea\n"
CLEAN = HEAD + BODY
VALUES = [[5.5, 3], [-4.25, 7], [6.5, 1], [1.5, 2]]
LONG = HEAD + "1.5,2,x\n2.5,3,y\n" * 6000  # more than the part that the form is taken from


def read(folder: Path, content: str | bytes, target: str | None = None, **keys: Any) -> Table:
    path = folder / "t.csv"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_table(path, (target,) if target else None, numeric=False, options=TableOptions(**keys))


def seen(table: Table) -> tuple[Any, ...]:
    places, found = table.targets
    return [column.name for column in table.columns], table.inputs.tolist(), [found[i] for i in places]


def indexed(*index: int) -> str:
    return "".join(f"{i},{line}\n" for i, line in zip(index, BODY.splitlines(), strict=True))


SAME = {
    **{name: CLEAN.encode(name) for name in ("utf-8", "utf-8-sig")},
    **{f"divided by {each!r}": CLEAN.replace(",", each) for each in (";", "\t", "|", "  ", " \t", ", ", " , ")},
    **{f"lines end in {each!r}": CLEAN.replace("\n", each) for each in ("\r\n", "\r", "\n\n", ",\n", ",,\n")},
    "gzip": gzip.compress(CLEAN.encode()),
    "decimal commas": CLEAN.replace(",", ";").replace(".", ","),
    "decimal commas and blanks": CLEAN.replace(",", " ").replace(".", ","),
    "the separator as Excel names it": "sep=;\n" + CLEAN.replace(",", ";"),
    "quotation marks after a blank": CLEAN.replace(",tea", ', "tea"'),
    "a title": "Teas of 2024\n\n" + CLEAN,
    "a title from a spreadsheet": "Teas,,\n,,\n" + CLEAN,
    "details of an export": "Exported,2024-01-31,\nRows,4,\n" + CLEAN,
    "groups above the names": "Sizes,,Answer\n" + CLEAN,
    "units below the names": HEAD + "cm,kg,\n" + BODY,
    "a separator behind the names": "a,b,kind,\n" + BODY,
    "a separator behind the values": HEAD + BODY.replace("\n", ",\n"),
    "a separator behind one row": CLEAN.replace("7,tea", "7,tea,"),
    "empty rows": CLEAN + ",,\n,,\n,\n",
    "more comments than rows": "# it's, a, comment\n" * 20 + CLEAN,
    "comments among the rows": CLEAN.replace("6.5", "# checked\n#9.5,9,tea\n6.5"),
    "names as numpy writes them": "# " + CLEAN,
    "a fence of Markdown": f"```csv\n{CLEAN}```\n",
    "the index of pandas": "," + HEAD + indexed(0, 1, 2, 3),
    "the index of joined frames": "," + HEAD + indexed(0, 1, 0, 1),
    "an index that was read and written": "Unnamed: 0," + HEAD + indexed(9, 2, 40, 3),
    "the row names of R": HEAD + indexed(1, 2, 3, 4),
}


@pytest.mark.parametrize("form", SAME)
def test_every_form_gives_the_same_table(tmp_path: Path, form: str) -> None:
    assert seen(read(tmp_path, SAME[form])) == (["a", "b"], VALUES, ["thé", "tea"] * 2)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "latin-1", "cp1252", "mac-roman"])
def test_another_encoding_must_be_named(tmp_path: Path, encoding: str) -> None:
    content = CLEAN.encode(encoding)
    assert seen(read(tmp_path, content, encoding=encoding)) == seen(read(tmp_path, CLEAN))
    assert seen(read(tmp_path, gzip.compress(content), encoding=encoding)) == seen(read(tmp_path, CLEAN))
    with pytest.raises(ConfigError, match=r"t.csv: .*data.encoding"):
        read(tmp_path, content, encoding="utf-8")
    with pytest.raises(ConfigError, match=r"t.csv: .*; save it as UTF-8$"):
        read(tmp_path, content)


@pytest.mark.parametrize("name", ["utf-8", "UTF8", "utf_8_sig"])
def test_utf8_by_any_name_skips_a_byte_order_mark(tmp_path: Path, name: str) -> None:
    assert seen(read(tmp_path, CLEAN.encode("utf-8-sig"), encoding=name)) == seen(read(tmp_path, CLEAN))


@pytest.mark.parametrize(
    ("content", "encoding", "message"),
    [
        (LONG.encode() + b"9,8,th\xe9\n", "utf-8", "line 12002 is not text"),
        (LONG.encode() + b"9,8,th\xe9", "utf-8", "line 12002 is not text"),
        (CLEAN.encode("cp1252") + b"9,8,\x81\n", "cp1252", "line 6 is not text"),
        (CLEAN.encode("utf-16-le"), "utf-16", "data.encoding"),
        (CLEAN.encode("utf-16"), "utf-16-le", "data.encoding: utf-16,"),
        (CLEAN.encode(), "cp1252", "data.encoding: utf-8"),
        (LONG.encode() + "9,8,с\n".encode(), "cp1252", "data.encoding: utf-8"),
        (LONG.encode(), "utf-16-le", "data.encoding: utf-8"),
    ],
    ids=lambda each: ascii(each[-12:]),
)
def test_a_wrong_encoding_is_refused(tmp_path: Path, content: bytes, encoding: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, content, encoding=encoding)


@pytest.mark.parametrize(
    ("text", "names", "rows"),
    [
        (BODY, "0 1", 4),
        (BODY.replace("\n", ",\n"), "0 1", 4),
        ("0,1,label\n" + BODY, "0 1", 4),
        ("0,1,2\n" + BODY, "0 1", 4),
        (",0,1,2\n" + indexed(0, 1, 2, 3), "0 1", 4),
        ("0,label\n.5,a\n.7,b\n.1,a\n.2,b\n", "0", 4),
        ("900,902,904,kind\n" + "1,2,3,a\n4,5,6,b\n" * 2, "900 902 904", 4),
        ("2019,2020,y\n1,2,0\n3,4,1\n", "2019 2020", 2),
        ("0,1,2\n2,1,0\n0,0,2\n", "0 1", 3),
        ("0,1,tea\n" + BODY, "0 1", 5),
        ("25%,2024-01,kind\n" + BODY, "25% 2024-01", 4),
        ("1,2,3,rare\n" + "1,2,3,a\n4,5,6,b\n" * 2, "0 1 2", 5),
        ("land,1952,1957\nPeru,1.5,2\nChad,2.5,3\n", "land 1952", 2),
        ("Ada,1952,1957\nBo,1960,1999\nCy,1931,2001\n", "0 1", 3),
        ("NA,1,x\n" + BODY, "0 1", 5),
        ("p,s,t\ne,s,t\ne,y,f\n", "0 1", 3),
        ("2024-01-01,a\n2024-01-02,b\n", "0", 2),
        ("Title\nx,y\n1,a\n2,b\n", "x", 2),
        ("#,b,kind\n" + BODY, "# b", 4),
        ("colour,y\nred,a\n#f00,b\nred,b\n", "colour", 3),
        ('x,note,y\n1,"a\n# b",u\n# c\n2,d,v\n', "x note", 2),
        ("14 Oct 2024,a\n15 Oct 2024,b\n", "0", 2),
    ],
)
def test_names_are_told_from_values(tmp_path: Path, text: str, names: str, rows: int) -> None:
    found = seen(read(tmp_path, text))
    assert (found[0], len(found[1])) == (names.split(), rows)


def test_the_user_decides_about_the_header(tmp_path: Path) -> None:
    assert seen(read(tmp_path, "size,7,kind\n" + BODY, header=True))[:2] == (["size", "7"], VALUES)
    assert len(read(tmp_path, "a,b\nc,d\n", header=False).inputs) == 2


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("150,4,setosa\n5.1,3.5,0\n4.9,3.0,1\n", "line 1 .* neither names nor values; remove it, or set data.header"),
        ("a;y\n1.234;u\n2.345;v\n", "'1.234' may be 1234 or 1.234; set data.decimal"),
        ("who,n,y\nAl,1,1\nBo,2,0\nTotal,3,1\n", "line 4, column 'who': 'Total' begins a row of sums"),
        (CLEAN + '1,2,"tea\n3,4,tea\n', "a quotation mark in line 6 is never closed"),
        (HEAD + "1,2,tea,9\n" + BODY, "line 2 has 4 values"),
        ("1,2,tea,9\n" + BODY, "line 1 has 4 values"),
        (LONG + "1,2\n", "line 12002 has 2 values"),
        ("Title\n" + CLEAN + "\n# c\n,,\n1,2,NA\n", r"missing \('NA'\) in line 10"),
        (gzip.compress(LONG.encode())[:-20], "truncated or damaged"),
        (b"\n\n<!DOCTYPE html>", "a web page"),
        (b"PK\x03\x04", "a workbook"),
    ],
    ids=lambda each: ascii(each[-12:]),
)
def test_what_cannot_be_read_is_told(tmp_path: Path, content: str | bytes, message: str) -> None:
    with pytest.raises((RunError, ConfigError), match=message):
        read(tmp_path, content)


@pytest.mark.parametrize("end", [b"# end\n9,8,th\xc3\xa9\n", b'9, 8, "th\xc3\xa9"\n'])
def test_a_form_may_show_late_in_the_file(tmp_path: Path, end: bytes) -> None:
    _, values, kinds = seen(read(tmp_path, LONG.encode() + end))
    assert (len(values), values[-1], kinds[-1]) == (12001, [9, 8], "thé")


def test_a_long_cell_is_left_out_and_told(tmp_path: Path) -> None:
    table = read(tmp_path, f"a,note,y\n1,{'x' * 200_000},u\n2,short,v\n")
    assert (table.inputs.tolist(), table.notes) == ([[1], [2]], ("left out note (long texts)",))


def test_ignored_columns_are_not_parsed_but_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parsed, read_csv = [], pd.read_csv
    monkeypatch.setattr(pd, "read_csv", lambda *given, **keys: parsed.append(read_csv(*given, **keys)) or parsed[-1])
    assert seen(read(tmp_path, CLEAN, ignore=["b"]))[0] == ["a"]
    assert [list(frame) for frame in parsed] == [[0, 2]]
    with pytest.raises(RunError, match="line 6 has 4 values"):
        read(tmp_path, CLEAN + "1,5,2,tea\n", ignore=["b"])


def test_a_target_is_found_in_any_letter_case_or_by_its_number(tmp_path: Path) -> None:
    assert read(tmp_path, CLEAN, "KIND").target_names == ("kind",)
    assert seen(read(tmp_path, "a,b\nu,1,2\nv,3,4\n", "0")) == (["a", "b"], [[1, 2], [3, 4]], ["u", "v"])


def test_numbers_are_read_to_the_last_bit(tmp_path: Path) -> None:
    values = np.random.default_rng(0).normal(size=(200, 2)) * 10.0 ** np.linspace(-20, 20, 200)[:, None]
    np.savetxt(tmp_path / "t.txt", values)
    table = read_table(tmp_path / "t.txt", None, numeric=True)
    assert table.inputs.tobytes() == values[:, 0].astype(np.float32).tobytes()
    assert table.targets.tobytes() == values[:, 1].tobytes()


def test_parquet(tmp_path: Path) -> None:
    path = tmp_path / "t.parquet"
    when = pd.to_datetime(["2024-01-01", "2024-01-03"], utc=True)
    frame = pd.DataFrame({"n": pd.array([1, None]), "when": when, "on": [True, False], "y": pd.Categorical([7, 8])})
    try:
        frame.to_parquet(path)
    except ImportError:
        with pytest.raises(RunError, match="pip install pyarrow"):
            read_table(path, None, numeric=False)
    else:
        _, values, kinds = seen(read_table(path, None, numeric=False))
        np.testing.assert_equal((values, kinds), ([[1, 0, 1], [np.nan, 2, 0]], ["7", "8"]))
