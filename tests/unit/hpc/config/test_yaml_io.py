"""YAML as people write it."""

from pathlib import Path

import pytest

from structlearn.hpc.config import yaml_io
from structlearn.hpc.runtime.errors import ConfigError


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1e-3", 1e-3),
        ("-2E5", -2e5),
        ("+1.e3", 1e3),
        (".5e+1", 5.0),
        ("1.5", 1.5),
        ("e3", "e3"),
        ("1e", "1e"),
        ("10", 10),
        ("{a: 1e-3}", {"a": 1e-3}),
        ("a: &x {k: 1}\nb: {<<: *x, l: 2}", {"a": {"k": 1}, "b": {"k": 1, "l": 2}}),
        ("", None),
        ("2026-11-03", "2026-11-03"),
        ("a: &x {k: 1, l: 2}\nb: {<<: *x, k: 3}", {"a": {"k": 1, "l": 2}, "b": {"k": 3, "l": 2}}),
        ("{a: &x {<<: {n: 0}, n: 1}, <<: [*x, {n: 2, m: 3}]}", {"a": {"n": 1}, "n": 1, "m": 3}),
        ("[1,2, 3,4]", [1, 2, 3, 4]),
        ("[0,1]", [0, 1]),
        ("[0,1,0,1]", [0, 1, 0, 1]),
        ("{1: 2,3: 4}", {1: 2, 3: 4}),
    ],
)
def test_values(text: str, value: object) -> None:
    found = yaml_io.parse_yaml(text, "file")
    assert found == value
    assert type(found) is type(value)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a: 1\nb: 2\na: 3", r"file, line 3: a is given for the second time"),
        ("s:\n  a: 1\n  a: 1", r"file, line 3: a is given for the second time"),
        ("a: [1\nb", r"file, line \d, column \d+: not valid YAML"),
        ("a: \x00", r"file: not valid YAML"),
        ("{[1]: 2}", r"file, line 1: got a list as a key"),
        ("{{a: 1}: 2}", r"file, line 1: got a mapping as a key"),
        ("a: " + "9" * 5000, r"file: not understood \(Exceeds the limit"),
        ("s:\n  a: 1\n\tb: 2", r"file, line 3: not valid YAML: it begins with a tab; use spaces"),
        ("- {<<: {a: 1}, <<: {b: 1}}", r"file, line 1: << is given for the second time; write <<: \[\*ONE, \*OTHER\]"),
        ("!!python/object/apply:os.system ['true']", r"file, line 1, column 1: not valid YAML \(could not determine"),
        ("a: *b", r"file, line 1, column 4: not valid YAML \(found undefined alias"),
        ("&a {b: *a}", r"file, line 1: \*a is a part of &a itself; write its value out"),
        ("&a [1, [*a]]", r"file, line 1: \*a is a part of &a itself"),
        ("[" * 101 + "]" * 101, r"file, line 1: more than 100 levels of lists and mappings; write it flatter"),
        ("[" * 100_000, r"file, line 1: more than 100 levels"),
        ("- " * 100_000, r"file, line 1: more than 100 levels"),
        ("a: 1\n---\nb: 2", r"file, line 2, column 1: not valid YAML \(but found another document"),
    ],
)
def test_what_is_wrong_is_told_with_its_place(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        yaml_io.parse_yaml(text, "file")


def test_text_keeps_the_order_and_comes_back() -> None:
    values: dict[str, object] = {
        "z": 1,
        "a": [1, 2.5, None, True],
        "m": {"text": "ä: #", "small": 1e-30, "number?": "1e5", "breaks": "a\x85b\u2028c\nd "},
    }
    text = yaml_io.dump_yaml(values)
    assert list(yaml_io.parse_yaml(text, "file")) == ["z", "a", "m"]
    assert yaml_io.parse_yaml(text, "file") == values


def test_a_file_is_named_in_what_is_wrong_with_it(tmp_path: Path) -> None:
    path = tmp_path / "plan.yaml"
    path.write_text("a: ä\n", encoding="utf-8")
    assert yaml_io.load_yaml(path) == {"a": "ä"}
    path.write_text("a: 1\na: 2\n", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"plan\.yaml, line 2: a is given for the second time"):
        yaml_io.load_yaml(path)
    path.write_bytes(b"a: 1\nb: K\xf6ln")
    with pytest.raises(ConfigError, match=r"plan\.yaml: cannot be read \(line 2 is not text in UTF-8\); save it as"):
        yaml_io.load_yaml(path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_file_may_be_as_windows_saves_it(encoding: str, end: str, tmp_path: Path) -> None:
    path = tmp_path / "plan.yaml"
    path.write_bytes(f"a: Köln{end}b:{end}  - 1{end}".encode(encoding))
    assert yaml_io.load_yaml(path) == {"a": "Köln", "b": [1]}


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("{lr: 0,02}", "got 0,02; a number has a point and no comma: write 0.02"),
        (
            "a: 1\nb: {size: 50,000, c: 2}",
            "file, line 2: got 50,000; a number has a point and no comma: write 50000, or",
        ),
        ("[0,1, 0,01]", "got 0,1; a number has a point and no comma: write 0.1"),
        ("[0,05]", "write 0.05"),
    ],
)
def test_a_comma_in_a_number_is_told_where_yaml_makes_two_of_it(text: str, advice: str) -> None:
    with pytest.raises(ConfigError) as caught:
        yaml_io.parse_yaml(text, "file")
    assert advice in str(caught.value)


LEVELS = range(1, 10)


@pytest.mark.parametrize(
    "lines",
    [
        ["a0: &a0 [x, x]", *(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in LEVELS)],
        ["a0: &a0 {x: 1}", *(f"a{n}: &a{n} {{<<: [{', '.join([f'*a{n - 1}'] * 9)}]}}" for n in LEVELS)],
    ],
)
def test_aliases_that_multiply_are_refused(lines: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"more than 200,000 values, each alias as many as it stands for"):
        yaml_io.parse_yaml("\n".join(lines), "file")
    assert len(yaml_io.parse_yaml("\n".join(lines[:4]), "file")) == 4


def test_a_file_beyond_its_limit_is_not_read(tmp_path: Path) -> None:
    path = tmp_path / "plan.yaml"
    with path.open("wb") as file:
        file.truncate(10**12)
    with pytest.raises(ConfigError, match=r"plan\.yaml: larger than 5 MB"):
        yaml_io.load_yaml(path)


@pytest.mark.parametrize("text", ["08", "0042", "None", "0,02", "yes", "1:30", "2026-11-03", "1e5"])
def test_text_that_looks_like_something_else_stays_text(text: str) -> None:
    found = yaml_io.parse_yaml(yaml_io.dump_yaml([text]), "file")
    assert found == [text]
    assert type(found[0]) is str
