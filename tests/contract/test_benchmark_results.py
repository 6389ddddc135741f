"""Every benchmark has a stored result, and every result has a script and names its commit."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from benchmarks import measure

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
RESULTS = sorted((BENCHMARKS / "results").glob("*.md"))
NAMES_COMMIT = re.compile(r"^(Measured on|Recorded in) commit [0-9a-f]{8,} \(\d{4}-\d\d-\d\d\)", re.MULTILINE)


def test_each_script_writes_a_result_that_is_stored_and_linked():
    sources = {file.stem: file.read_text(encoding="utf-8") for file in BENCHMARKS.glob("*/*.py")}
    scripts = {name for name, source in sources.items() if '__name__ == "__main__"' in source}
    assert scripts == {file.stem for file in RESULTS} - {"gpu"}  # only a machine with a GPU writes that one
    readme = (BENCHMARKS / "README.md").read_text(encoding="utf-8")
    for name in scripts:
        assert re.search(rf'publish_(table|section)\(\s*"{name}"', sources[name]), name
        assert f"(results/{name}.md)" in readme, name


def test_each_stored_section_names_its_commit():
    for file in RESULTS:
        for section in re.split(r"\n(?=# )", file.read_text(encoding="utf-8")):
            assert NAMES_COMMIT.search(section), f"{file.name}: {section.splitlines()[0]}"
    sweep = json.loads((BENCHMARKS / "sweeps" / "slurm_sweep" / "results" / "sweep.json").read_text())
    assert NAMES_COMMIT.search(sweep["commit"])


def test_a_new_section_gets_its_commit_and_the_others_keep_theirs(tmp_path, monkeypatch):
    monkeypatch.setattr(measure, "RESULTS", tmp_path)
    earlier = "# One mode\n\nRecorded in commit 0123abcd (2026-01-01).\n"
    (tmp_path / "trial.md").write_text(earlier)
    measure.publish_section("trial", "Another mode", [])
    text = (tmp_path / "trial.md").read_text()
    assert text.startswith(earlier)
    assert measure.describe_commit() in text


@pytest.mark.needs("git")
@pytest.mark.parametrize(
    ("changed", "is_source"),
    [
        ("hpc/engine.py", True),
        ("benchmarks/training/new.py", True),
        ("benchmarks/results/loop.md", False),
        ("benchmarks/sweeps/slurm_sweep/results/sweep.json", False),
        ("benchmarks/README.md", False),
    ],
)
def test_only_changes_to_the_source_are_reported(tmp_path, changed, is_source):
    def git(*arguments):
        line = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", *arguments]
        return subprocess.check_output(line, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, text=True, timeout=60)

    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    write("hpc/engine.py", "old")
    write("benchmarks/results/loop.md", "old")
    assert "unknown" in measure.describe_commit(tmp_path)
    git("init", "--quiet")
    git("add", ".")
    git("commit", "--message", "Start")
    write(changed, "changed")
    sentence = measure.describe_commit(tmp_path)
    assert NAMES_COMMIT.search(sentence)
    assert git("rev-parse", "HEAD")[:8] in sentence
    assert ("uncommitted" in sentence) == is_source
