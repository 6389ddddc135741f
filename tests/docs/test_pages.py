"""The code of the README, the tutorial, the guides and the concepts runs: one test for each page.

The blocks of a page run in order, in one temporary folder:

- A block whose first line is ``# NAME.py``, ``# NAME.yaml`` or ``# NAME.sh`` is saved as that file.
- Other ``python`` blocks run in one session, and ``bash`` blocks in one shell. Every command must succeed.
- ``yaml`` blocks are validated (``test_snippets.py``). ``text`` blocks are output, and ``math`` blocks formulas.
- A block after ``<!-- needs: cluster -->`` is not run; likewise ``gpu`` and ``download``. The site shows a note.
- A block after ``<!-- tested-by: PATH -->`` installs or calls ``make``, and the file PATH does that.

A page ``NAME.md`` may have a fixture ``fixtures/NAME.py`` (in lowercase, with underscores), with any of these:

- ``prepare(folder)`` creates the reader's data. It may return environment variables.
- ``SHORTEN``, such as ``{"epochs: 30": "epochs: 2"}``, replaces text in the blocks. Only numbers may differ.
- ``check(folder, output)`` asserts what the page promises. ``output`` is all that the blocks printed.
"""

import re
import shutil
import time
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest
from doc_pages import ROOT, RUNNABLE, Block, blocks, page_id
from doc_reader import Reader

FIXTURES = Path(__file__).parent / "fixtures"
LANGUAGES = ("bash", "python", "yaml", "text", "math")
NUMBER = re.compile(r"\d[\d._]*")
SETUP = re.compile(r"(make|pip install|uv|git clone|cd|python[\d.]* -m (venv|pip install)|\.|source|\.ci/run)( |$)")


def shortened(found: list[Block], changes: dict[str, str]) -> list[Block]:
    for old, new in changes.items():
        assert NUMBER.sub("0", old) == NUMBER.sub("0", new), f"SHORTEN may change only numbers: {old!r}"
        assert any(old in block.code for block in found), f"SHORTEN: the page has no {old!r}"
        found = [replace(block, code=block.code.replace(old, new)) for block in found]
    return found


@pytest.mark.device
@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in RUNNABLE if blocks(page)], ids=page_id)
def test_the_page_runs(page: Path, tmp_path: Path, environment: dict[str, str]) -> None:
    path = FIXTURES / f"{page_id(page)}.py"
    fixture = vars(import_module(f"tests.docs.fixtures.{path.stem}")) if path.exists() else {}
    found = shortened(blocks(page), fixture.get("SHORTEN", {}))
    folder, scratch = tmp_path / "reader", tmp_path / "scratch"
    folder.mkdir()
    scratch.mkdir()
    if any("examples/" in block.code for block in found):
        shutil.copytree(
            ROOT / "examples", folder / "examples", ignore=shutil.ignore_patterns("runs", "data", "weights")
        )
    variables = (fixture["prepare"](folder) if "prepare" in fixture else None) or {}
    output = ""
    with Reader(folder, scratch, environment | {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline"} | variables) as reader:
        for block in found:
            start = time.monotonic()
            output += (printed := reader.follow(block))
            print(f"--- {block} ({time.monotonic() - start:.1f} s)\n{printed}", end="")
    if "check" in fixture:
        fixture["check"](folder, output)


@pytest.mark.parametrize("page", RUNNABLE, ids=page_id)
def test_each_block_is_run_or_marked(page: Path) -> None:
    for block in blocks(page):
        assert block.language in LANGUAGES, f"{block}: fence it as one of {LANGUAGES}"
        assert block.needs in {None, "cluster", "gpu", "download"}, f"{block}: it can need a cluster, gpu or download"
        if block.tested_by:
            assert (ROOT / block.tested_by).is_file(), f"{block}: there is no {block.tested_by}"
            commands = [part.strip() for part in re.split(r"&&|\n", re.sub(r"(?m)(^| )#.*", "", block.code))]
            assert all(SETUP.match(part) for part in commands if part), f"{block}: tested-by is for setup and make"
        if block.file_name and not block.marked:
            stem = Path(block.file_name).stem
            others = [other for other in blocks(page) if other != block and other.language != "text"]
            assert any(stem in other.code for other in others), f"{block}: no other block uses {block.file_name}"


def test_each_fixture_has_a_page() -> None:
    assert {path.stem for path in FIXTURES.glob("*.py")} <= {page_id(page) for page in RUNNABLE}


def test_a_reader_keeps_state_and_stops_at_a_failure(tmp_path: Path, cold: dict[str, str]) -> None:
    def follow(language: str, code: str, **marker: str) -> str:
        return reader.follow(Block(Path("page.md"), 1, language, code, **marker))

    (tmp_path / "scratch").mkdir()
    with Reader(tmp_path, tmp_path / "scratch", cold) as reader:
        follow("bash", "mkdir work; cd work; export WORD=kept\n")
        follow("python", "x = 1\n")
        follow("python", "# two.py\nTWO = 2\n")
        assert follow("python", "import two\nprint(x + two.TWO)\n") == "3\n"
        assert follow("bash", "echo $WORD; ls *.py\n") == "kept\ntwo.py\n"
        assert follow("bash", "false\n", needs="gpu") == ""
        with pytest.raises(AssertionError, match=r"page\.md:1 failed with exit code 1"):
            follow("bash", "false | cat\necho never\n")
        with pytest.raises(AssertionError, match="ZeroDivisionError"):
            follow("python", "1 / 0\n")
