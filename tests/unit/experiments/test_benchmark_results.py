"""A benchmark has one file of results."""

from benchmarks import measure


def test_a_single_round_has_no_quartiles():
    assert measure.format_median([1.5]) == "1.5"
    assert measure.format_ratio([3.0], [2.0]) == "1.5"
    assert measure.format_median([1.0, 2.0, 3.0]) == "2 [1, 3]"


def test_a_mode_replaces_its_own_table_and_keeps_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(measure, "RESULTS", tmp_path)
    for title, row in (("Time", "| 1 s |"), ("Memory", "| 2 MB |"), ("Time", "| 3 s |")):
        measure.publish_section("speed", title, [row])
    (file,) = tmp_path.iterdir()
    assert file.name == "speed.md"
    lines = [line for line in file.read_text().splitlines() if line.startswith(("#", "|"))]
    assert lines == ["# Time", "| 3 s |", "# Memory", "| 2 MB |"]
