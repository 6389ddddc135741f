"""Every benchmark has a tiny run, and such a run notices a bad table."""

import re

import pytest

from tests.support.tiny_benchmarks import ROOT, read_rows, set_constant

BENCHMARKS = ROOT / "benchmarks"
TESTED_ALONE = {
    "gpu": "tests/parallel/test_gpu_script.py",
    "gpu_runs": "tests/parallel/test_gpu_script.py",  # gpu.py starts it
    "distributed.exchange": "tests/parallel/test_exchange_benchmark.py",
}


def test_every_script_has_a_tiny_run():
    scripts = {
        ".".join(file.relative_to(BENCHMARKS).with_suffix("").parts)
        for file in BENCHMARKS.rglob("*.py")
        if '__name__ == "__main__"' in file.read_text(encoding="utf-8")
    }
    tested = {script for script, file in TESTED_ALONE.items() if (ROOT / file).is_file()}
    for file in (ROOT / "tests").rglob("test_*_benchmarks.py"):
        calls = r'\b(?:run_benchmark|run_tiny|run_in_copy)\([\w\s,]*f?"([\w.]+)'
        tested.update(re.findall(calls, file.read_text(encoding="utf-8")))
    assert scripts == tested, "docs/testing.md says how a script gets its tiny run"


def test_only_rows_below_a_header_count():
    output = "| progress | 1 |\n# Title\n\n| | ms |\n|---|---|\n| read | 1.5 [-1, 2] |\n| write | 3 |\n\nA note.\n"
    assert read_rows(output) == [["read", "1.5 [-1, 2]"], ["write", "3"]]


@pytest.mark.parametrize(
    "row", ["", "| read | nan [1, 2] |", "| read | 1 [-inf, 2] |", "| read | |", "| read | 1 | 2 |"]
)
def test_a_missing_or_bad_row_fails(row):
    with pytest.raises(AssertionError):
        read_rows(f"| | ms |\n|---|---|\n{row}\n")


def test_a_constant_is_set_before_its_uses_and_must_exist(tmp_path):
    file = tmp_path / "script.py"
    file.write_text("EPOCHS, STEPS = (\n    3, 200\n)\nTOTAL = EPOCHS * STEPS\n")
    set_constant(file, "STEPS", "STEPS // 100")
    assert file.read_text().endswith(")\nSTEPS = STEPS // 100\nTOTAL = EPOCHS * STEPS\n")
    with pytest.raises(AssertionError, match="has no constant BATCH"):
        set_constant(file, "BATCH", 1)
