"""An output folder holds one state of a study, and loses no file of the user's."""

import errno
import json
import os
from pathlib import Path

import pytest

from structlearn.analysis import paper
from structlearn.analysis.output_folder import MANIFEST, renew_files
from structlearn.analysis.paper import all_files
from structlearn.analysis.paper.comparison import load_comparison

OPTIONAL = r"size\.(tex|pdf)"
FIRST = {"table.tex": b"first\n", "size.tex": b"float\n", "size.pdf": b"%PDF"}
SECOND = {"table.tex": b"second\n"}


def contents(folder: Path) -> dict[str, bytes]:
    files = [file for file in folder.rglob("*") if file.is_file() and file != folder / MANIFEST]
    return {file.relative_to(folder).as_posix(): file.read_bytes() for file in files}


def renew(folder: Path, files: dict[str, bytes], writer: str = "paper") -> str:
    return "\n".join(renew_files(folder, files, writer, OPTIONAL))


@pytest.fixture
def out(tmp_path) -> Path:
    assert not renew(tmp_path / "paper", FIRST)
    return tmp_path / "paper"


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n"])
def test_outdated_files_go_and_the_folder_equals_a_new_one(out, tmp_path, line_end) -> None:
    for name in ("table.tex", "size.tex", MANIFEST):
        (out / name).write_bytes((out / name).read_bytes().replace(b"\n", line_end))
    assert "size.pdf, size.tex" in renew(out, SECOND)
    assert contents(out) == SECOND
    renew(tmp_path / "new", SECOND)
    assert (out / MANIFEST).read_bytes() == (tmp_path / "new" / MANIFEST).read_bytes()


def test_an_edited_float_stays_with_its_pdf_and_is_named_each_time(out) -> None:
    (out / "size.tex").write_bytes(b"mine")
    (out / "main.tex").write_bytes(b"my paper")
    for _ in range(2):
        notes = renew(out, SECOND)
        assert "size.tex" in notes
        assert "main.tex" not in notes
    assert contents(out) == FIRST | SECOND | {"size.tex": b"mine", "main.tex": b"my paper"}


def test_each_edit_of_a_replaced_file_is_kept_once(out) -> None:
    for edit in (b"one", b"two", b"one"):
        (out / "table.tex").write_bytes(edit)
        assert "table.tex" in renew(out, FIRST)
    assert contents(out) == FIRST | {"replaced/table.tex": b"one", "replaced/table_2.tex": b"two"}


@pytest.mark.parametrize("manifest", [None, b"", b"<<<<<<< HEAD", b"\xff\x00", b"[1]", b'{"paper": 1}'])
def test_without_a_readable_manifest_nothing_is_lost(out, manifest) -> None:
    (out / MANIFEST).unlink()
    copies = {"replaced/table.tex": FIRST["table.tex"]}
    if manifest is not None:
        (out / MANIFEST).write_bytes(manifest)
        copies[f"replaced/{MANIFEST}"] = manifest
    assert "size.tex" in renew(out, SECOND)
    assert contents(out) == FIRST | SECOND | copies


def test_files_that_are_current_need_no_manifest_and_no_copy(out) -> None:
    (out / MANIFEST).unlink()
    assert not renew(out, FIRST)
    assert contents(out) == FIRST


def test_a_manifest_cannot_remove_other_files(out, tmp_path) -> None:
    listed = json.loads((out / MANIFEST).read_text())["paper"]
    others = ["main.tex", "../size.tex", str(tmp_path / "absolute.tex")]
    for name in others:
        (out / name).write_bytes(FIRST["size.tex"])
    (out / MANIFEST).write_text(json.dumps({"paper": listed | dict.fromkeys(others, listed["size.tex"])}))
    renew(out, SECOND)
    assert all((out / name).exists() for name in others)


def test_linked_tables_stay_links_and_a_linked_manifest_is_not_written_through(out, tmp_path) -> None:
    for name in ("table.tex", "size.tex", MANIFEST):
        (out / name).symlink_to((out / name).rename(tmp_path / name))
    manifest = (tmp_path / MANIFEST).read_bytes()
    renew(out, SECOND)
    assert (tmp_path / "table.tex").read_bytes() == SECOND["table.tex"]
    assert (out / "size.tex").read_bytes() == FIRST["size.tex"]
    assert (tmp_path / MANIFEST).read_bytes() == manifest


def test_a_link_to_something_other_than_a_file_is_neither_read_nor_replaced(out, tmp_path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (out / "table.csv").symlink_to(tmp_path / "pipe")
    with os.fdopen(os.open(tmp_path / "pipe", os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as pipe:
        renew(out, {"table.csv": b"numbers"})
        assert pipe.read(100) == b"numbers"
    assert (tmp_path / "pipe").is_fifo()


def test_a_writer_removes_only_its_own_files(out) -> None:
    renew(out, {"size.tex": b"from a script"}, "script")
    renew(out, SECOND)
    assert (out / "size.tex").read_bytes() == b"from a script"
    assert not (out / "replaced").exists()


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()], ids=repr)
def test_a_failed_write_leaves_the_earlier_state(out, monkeypatch, error) -> None:
    write_bytes = Path.write_bytes

    def write_or_fail(file: Path, content: bytes) -> None:
        write_bytes(file, content)
        if content == b"last":
            raise error

    monkeypatch.setattr(Path, "write_bytes", write_or_fail)
    with pytest.raises(type(error)):
        renew(out, SECOND | {"appendix.tex": b"last"})
    assert contents(out) == FIRST


@pytest.fixture
def write_paper(shared_sweep, tmp_path, monkeypatch):
    """Return a function that runs `paper` into `tmp_path`, and returns the text for the terminal."""
    monkeypatch.setattr("structlearn.analysis.paper.latex_floats.render_figure", lambda *_: b"")
    comparison = load_comparison(shared_sweep)
    return lambda **options: "\n".join(all_files.write_paper(comparison, tmp_path, **options)[1])


def test_paper_removes_its_outdated_tables_and_names_those_of_python(write_paper, tmp_path) -> None:
    write_paper(baseline=["exchange.name=sync"], against="world_size")
    renew(tmp_path, {"costs.tex": b""}, "costs.tex")
    terminal = write_paper()
    assert {Path(name).stem for name in contents(tmp_path)} == {"table", "figure", "appendix", "costs"}
    assert "speedup.tex" in terminal
    assert "costs.tex" in terminal


def test_a_table_from_python_removes_its_outdated_companions(shared_sweep, tmp_path) -> None:
    paper.table(shared_sweep, tmp_path / "a+b.tex", baseline="exchange.name=sync")
    (tmp_path / "a+b_speedup.tex").write_text("mine")
    paper.table(shared_sweep, tmp_path / "a+b.tex")
    assert {Path(name).stem for name in contents(tmp_path)} == {"a+b", "a+b_speedup"}


def test_an_authors_own_appendix_keeps_its_name(write_paper, tmp_path) -> None:
    (tmp_path / "appendix.tex").write_text("Proofs")
    write_paper()
    assert (tmp_path / "appendix.tex").read_text() == "Proofs"
    assert "Hardware" in (tmp_path / "appendix_generated.tex").read_text()
