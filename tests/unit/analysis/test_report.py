"""The page: complete, self-contained, and safe to open."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from html.parser import HTMLParser
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from structlearn.analysis.__main__ import main
from structlearn.analysis.report import report

if TYPE_CHECKING:
    Make = Callable[..., Any]


ROOT = Path(__file__).parents[3]


class Page(HTMLParser):
    """The links, images, texts and tags of a page."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.links: list[str] = []
        self.tags: list[str] = []
        self.text = ""
        self.feed(file.read_text(encoding="utf-8"))
        self.text = " ".join(self.text.split())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.links += [value for name, value in attrs if name in ("src", "href")]

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.fixture(scope="module")
def sweep_page(shared_sweep: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("report") / "out"
    file = report(shared_sweep, out)
    assert file == out / "index.html"
    return file


def test_the_page_needs_nothing_else_and_what_it_links_is_there(sweep_page: Path) -> None:
    file = sweep_page
    page = Page(file)
    beside = [link for link in page.links if not link.startswith(("data:", "#"))]
    assert all(not link.startswith(("http:", "https:", "//", "/")) for link in beside)
    assert all((file.parent / link).is_file() for link in beside)
    assert sum(link.startswith("data:image/png;base64,") for link in page.links) == 3
    assert not {"script", "link", "iframe"} & set(page.tags)
    text = file.read_text(encoding="utf-8")
    assert [link[1:] for link in page.links if link.startswith("#")] == re.findall(r'<section[^>]* id="(\w+)"', text)
    assert "url(" not in text
    assert "@import" not in text
    for name in ("learning_curves", "time_profile"):
        for kind in ("png", "pdf"):
            assert (file.parent / f"{name}.{kind}").stat().st_size > 1000


def test_the_page_says_what_the_runs_are_and_what_they_reached(sweep_page: Path) -> None:
    text = Page(sweep_page).text
    assert "12 runs of 4 settings (MLP on digits): 12 done." in text
    assert re.search(r"Best validation accuracy: 99.\d\d ± 0.\d\d % \(sync, 2 ranks; 3 seeds\), with", text)
    assert ", with a test accuracy of 99.34 ± 0.03 %." in text
    assert "easgd (3), gossip (6), sync (3)" in text
    assert "id-gossip-w4-s1" in text
    assert "Problems" not in text


@pytest.mark.usefixtures("unrendered")
def test_problems_and_failed_runs_are_seen(sweep: Path, tmp_path: Path, write_run: "Make", config_of: "Make") -> None:
    (sweep / "sync-w2-s1" / "record.h5").write_bytes(b"cut")
    write_run(sweep / "bad", config=config_of(seed=9), state="failed", ended_by="diverged")
    file = report(sweep, tmp_path / "out")
    text = Page(file).text
    assert "Problems 1 run is missing from this page" in text
    assert " sync-w2-s1/record.h5" in text
    assert 'class="badge failed">failed · diverged' in file.read_text(encoding="utf-8")
    assert len(json.loads((file.parent / "provenance.json").read_text(encoding="utf-8"))["problems"]) == 1


@pytest.mark.usefixtures("unrendered")
def test_a_run_that_diverged_or_broke_off_is_not_shown_as_done(
    tmp_path: Path, write_run: "Make", config_of: "Make"
) -> None:
    write_run(tmp_path / "in" / "good")
    write_run(tmp_path / "in" / "wild", config=config_of(seed=1), ended_by="diverged")
    write_run(tmp_path / "in" / "dead", config=config_of(seed=2), state="running", ended_by="")
    status = {"state": "failed", "error": "<rank 1> died"}
    (tmp_path / "in" / "dead" / "status.json").write_text(json.dumps(status))
    file = report(tmp_path / "in", tmp_path / "out")
    page = Page(file)
    assert "1 done, 1 failed, 1 diverged" in page.text
    assert "dead <rank 1> died" in page.text
    assert 'class="badge diverged">diverged<' in file.read_text(encoding="utf-8")


@pytest.mark.usefixtures("unrendered")
def test_runs_at_chance_are_told_and_averaged_only_if_asked(
    tmp_path: Path, write_run: "Make", config_of: "Make", capsys: pytest.CaptureFixture[str]
) -> None:
    for seed in range(3):
        write_run(tmp_path / "in" / str(seed), config=config_of(seed=seed), failed="chance" if seed else "")
    page = report(tmp_path / "in", tmp_path / "out")
    text = Page(page).text
    assert "1 done, 2 at chance" in text
    assert "Such runs are in no average." in text
    assert 'class="badge chance">at chance<' in page.read_text(encoding="utf-8")
    assert "| 3 | 1 | 2 at chance |" in (tmp_path / "out" / "settings.md").read_text(encoding="utf-8")
    assert main([str(tmp_path / "in"), "--out", str(tmp_path / "all"), "--with-failed"]) == 0
    assert "averaged with the others" in Page(Path(capsys.readouterr().out.strip())).text
    assert "| 3 | 3 | – |" in (tmp_path / "all" / "settings.md").read_text(encoding="utf-8")


@pytest.mark.usefixtures("unrendered")
def test_a_choice_by_the_test_says_so(tmp_path: Path, write_run: "Make", config_of: "Make", columns_of: "Make") -> None:
    for rate, quality in ((0.1, 0.3), (0.2, 0.6)):
        columns = columns_of(3, 0, quality, 1)
        for name in ("valid_loss", "valid_accuracy"):
            columns["epochs"][name][:] = float("nan")
        write_run(tmp_path / "in" / str(rate), columns=columns, world=1, config=config_of(optimizer__lr=rate))
    text = Page(report(tmp_path / "in", tmp_path / "out")).text
    assert "(lr 0.2; 1 seed); chosen by the test, as there is no validation score. Run: 0.2." in text


def test_the_same_records_give_the_same_bytes(shared_sweep: Path, sweep_page: Path, tmp_path: Path) -> None:
    report(shared_sweep, tmp_path / "two")
    one = sorted(path.name for path in sweep_page.parent.iterdir())
    assert one == sorted(path.name for path in (tmp_path / "two").iterdir())
    for name in one:
        assert (sweep_page.parent / name).read_bytes() == (tmp_path / "two" / name).read_bytes(), name


@pytest.mark.usefixtures("one_layout")
def test_what_others_wrote_is_text_and_never_markup(tmp_path: Path, write_run: "Make", config_of: "Make") -> None:
    evil = "<script>alert(1)</script>"
    config = config_of(model__name=evil, note='"><img src=x>')
    write_run(tmp_path / "in" / "<b>run", config=config, run_id=evil, ended_by=evil)
    write_run(tmp_path / "in" / "other", config=config_of(model__name="mlp"))
    (tmp_path / "in" / "<i>bad").mkdir()
    (tmp_path / "in" / "<i>bad" / "record.h5").write_bytes(b"")
    page = Page(report(tmp_path / "in", tmp_path / "out"))
    assert not {"script", "b" + "r" + "un", "i"} & set(page.tags)
    assert page.tags.count("img") == 2
    assert evil in page.text


@pytest.mark.parametrize("epochs", [0, 1, 10])
@pytest.mark.usefixtures("one_layout")
def test_a_single_run_of_any_length_has_a_page(tmp_path: Path, write_run: "Make", epochs: int) -> None:
    write_run(tmp_path / "a", epochs=epochs, state="done" if epochs else "running")
    page = Page(report(tmp_path / "a", tmp_path / "out"))
    assert page.text.startswith("a · results")
    assert ("No run has finished an epoch" in page.text) == (epochs == 0)


@pytest.mark.usefixtures("unrendered")
def test_runs_without_exchange_are_told_so(
    tmp_path: Path,
    write_run: "Make",
    columns_of: "Make",
) -> None:
    columns = columns_of(2, 0, 0.4, 1)
    columns["exchange"]["sent"][:] = 0
    write_run(tmp_path / "a", columns=columns, world=1)
    assert "No run has sent anything to another rank." in Page(report(tmp_path / "a", tmp_path / "out")).text


@pytest.mark.usefixtures("one_layout")
def test_values_that_are_no_numbers_do_not_stop_a_page(
    tmp_path: Path,
    write_run: "Make",
    columns_of: "Make",
) -> None:
    columns = columns_of(4, 0, 0.4, 1)
    for name, column in columns["epochs"].items():
        if column.dtype.kind == "f" and name != "seconds":
            column[:] = float("nan")
    columns["exchange"]["mass"][:] = float("inf")
    write_run(tmp_path / "in" / "a", columns=columns, world=1, state="failed", ended_by="diverged")
    write_run(tmp_path / "in" / "b")
    assert "1 done, 1 failed" in Page(report(tmp_path / "in", tmp_path / "out")).text
    assert report(tmp_path / "in" / "a", tmp_path / "alone").exists()


@pytest.mark.usefixtures("unrendered")
def test_the_command_prints_the_page_or_one_line(
    sweep: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([str(sweep), "--out", str(tmp_path / "out")]) == 0
    assert capsys.readouterr().out == f"{tmp_path / 'out' / 'index.html'}\n"
    assert main([str(tmp_path / "nowhere"), "--out", str(tmp_path / "out")]) == 2
    error = capsys.readouterr().err
    assert error.startswith("error: ")
    assert error.count("\n") == 1
    (sweep / "sync-w2-s1" / "record.h5").write_bytes(b"cut")
    assert main([str(sweep), "--out", str(tmp_path / "out"), "--strict"]) == 2


def a_file(out: Path) -> None:
    out.write_text("mine", encoding="utf-8")


def a_file_above(out: Path) -> None:
    out.parent.write_text("mine", encoding="utf-8")


def a_folder_for_the_page(out: Path) -> None:
    (out / "index.html").mkdir(parents=True)


def a_full_disk(out: Path) -> None:
    out.mkdir(parents=True)
    (out / "runs.csv").symlink_to("/dev/full")


def no_rights(out: Path) -> None:
    out.mkdir(parents=True)
    out.chmod(0o555)
    if os.access(out, os.W_OK):
        pytest.skip("the superuser may write anywhere")


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (a_file, "out is no folder"),
        (a_file_above, "is no folder"),
        (a_folder_for_the_page, "Is a directory"),
        (a_full_disk, "No space left on device"),
        (no_rights, "Permission denied"),
    ],
)
@pytest.mark.usefixtures("unrendered")
def test_a_place_that_cannot_be_written_is_told_in_one_line(
    spoil: Callable[[Path], None],
    reason: str,
    write_run: "Make",
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    write_run(tmp_path / "a")
    out = tmp_path / "new" / "out"
    if spoil is not a_file_above:
        out.parent.mkdir()
    spoil(out)
    assert main([str(tmp_path / "a"), "--out", str(out)]) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"error: --out: {out} cannot be written to (")
    assert reason in error
    assert error.endswith("; choose another folder, or make room there\n")
    assert error.count("\n") == 1


def test_a_report_needs_neither_torch_nor_mpi_nor_the_packages_that_train(sweep: Path, tmp_path: Path) -> None:
    program = """
import sys
for name in ("torch", "mpi4py", "structlearn.hpc", "structlearn.jobs", "matplotlib.pyplot"):
    sys.modules[name] = None
from structlearn.analysis.__main__ import main
sys.exit(main(sys.argv[1:]))
"""
    command = [sys.executable, "-W", "error", "-c", program, str(sweep), "--out", str(tmp_path / "out")]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "out" / "index.html").exists()


def test_a_missing_package_is_named_with_how_to_get_it() -> None:
    program = "import sys; sys.modules['pandas'] = None; import structlearn.analysis"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False, timeout=60
    )
    assert "analysis needs pandas, which is not installed: pip install 'structlearn[analysis]'" in done.stderr


@pytest.mark.usefixtures("unrendered")
def test_a_run_whose_name_is_a_formula_is_text_in_every_csv_file(tmp_path: Path, write_run: "Make") -> None:
    write_run(tmp_path / "runs" / "=1+1")
    report(tmp_path / "runs", tmp_path / "out")
    texts = {file.name: file.read_text(encoding="utf-8") for file in (tmp_path / "out").glob("*.csv")}
    assert "'=1+1" in texts["epochs.csv"]
    assert not [name for name, text in texts.items() if re.search(r'(^|[\n,])"?=', text)]


@pytest.mark.usefixtures("unrendered")
def test_home_is_replaced_in_paths(tmp_path: Path, write_run: "Make", monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    write_run(tmp_path / "run")
    assert report("$HOME/run", "~/out") == tmp_path / "out" / "index.html"
