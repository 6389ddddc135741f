"""The committed reference is what the source gives, and is complete."""

import json
import re
import subprocess
import sys

import pytest
import typer
from doc_pages import DOCS, REFERENCE, blocks

import structlearn
from structlearn.hpc.config.loading import config_json_schema
from structlearn.jobs.cli import app

GENERATE = "import json; from website.reference import generate_pages; print(json.dumps(generate_pages()))"
DOCSTRING = """Add <a> and ``b``, as in::

    a + b

Args:
    a: The first, which
        takes two lines.
    *rest: See :func:`other`.

Example:
    >>> add(1, 2)
    3

```yaml
a: >>> 1
```"""
MARKDOWN = r"""Add \<a> and ``b``, as in:

```text
a + b
```

**Arguments**

- `a`: The first, which
  takes two lines.
- `*rest`: See `other`.

**Example**

```pycon
>>> add(1, 2)
3
```

```yaml
a: >>> 1
```"""


def read(name):
    return (REFERENCE / name).read_text(encoding="utf-8")


@pytest.mark.slow
def test_the_reference_is_current(cold, tmp_path):
    """In a narrow terminal, another folder and another home, none of which may show."""
    env = cold | {"PYTHONPATH": f"{DOCS}/_tools:{cold['PYTHONPATH']}", "COLUMNS": "37", "HOME": str(tmp_path)}
    generated = json.loads(subprocess.check_output([sys.executable, "-c", GENERATE], cwd=tmp_path, env=env))
    committed = {str(page.relative_to(DOCS)): page.read_text(encoding="utf-8") for page in REFERENCE.rglob("*.md")}
    outdated = sorted(name for name in generated | committed if generated.get(name) != committed.get(name))
    assert not outdated, "the reference is out of date: run `make reference`, and commit docs/reference"


def test_the_reference_is_plain_markdown():
    for page in REFERENCE.rglob("*.md"):
        assert not [block for block in blocks(page) if block.language.startswith("{")]
        assert not re.findall(r":(?:class|func|meth|mod|attr|data):`|^Args:$", read(page), re.MULTILINE), page


def test_no_page_shows_digits_that_depend_on_the_cpu():
    for page in REFERENCE.rglob("*.md"):
        assert not re.findall(r"\d\.\d{12,}", read(page)), page


def test_a_docstring_becomes_markdown(monkeypatch):
    monkeypatch.syspath_prepend(DOCS / "_tools")
    from website.docstrings import docstring_to_markdown

    assert docstring_to_markdown(DOCSTRING) == MARKDOWN


def entries_by_page():
    pages = [page for page in (REFERENCE / "configuration").glob("*.md") if page.name != "keys.md"]
    return {page.name: re.findall(r"(?m)^- \*\*`(\S+)`", read(page)) for page in pages}


def test_the_index_leads_from_each_keys_last_word_to_its_page():
    lines = dict(re.findall(r"(?m)^- \*\*`(\w+)`\*\*: (.*)", read("configuration/keys.md")))
    assert list(lines) == sorted(lines)
    assert {"tune", "extends", "optimizer", "epochs", "command"} <= lines.keys()
    for page, keys in entries_by_page().items():
        assert f"(configuration/{page})" in read("configuration.md")
        for key in keys:
            assert re.search(rf"\[`{key}`\][^`]*\({page}[#)]", lines[key.rpartition(".")[2]]), key


def test_the_reference_has_every_key():
    entries = [key for keys in entries_by_page().values() for key in keys]
    shown = {part for key in entries for part in key.split(".")}
    keys = {key for part in config_json_schema(aliases=False)["$defs"].values() for key in part.get("properties", ())}
    assert keys <= shown, "run `make reference`"
    assert {"grid", "timeout_min", "launcher"} <= shown


def test_the_reference_has_every_command_and_option():
    sections = dict(re.findall(r"(?ms)^### `(\w+)`$(.*?)(?=^###? )", read("commands.md")))
    for name, command in typer.main.get_command(app).commands.items():
        options = [each.opts[0] for each in command.params if each.param_type_name == "option" and not each.hidden]
        missing = [option for option in options if not re.search(rf"(?m)^- \*\*`[^`]*{option}\b", sections[name])]
        assert not missing, "run `make reference`"
    assert "Exit codes" in sections["train"]


def test_the_reference_has_every_top_level_name_with_its_arguments():
    text = "".join(map(read, (REFERENCE / "python").glob("*.md")))
    assert {*structlearn.__all__} - {"methods"} <= {*re.findall(r"(?m)^## (?:class )?`structlearn\.(\w+)`$", text)}
    assert "prepare(\n    model: nn.Module,\n    *methods: Method | UserExchange | CustomPruner,\n" in text
