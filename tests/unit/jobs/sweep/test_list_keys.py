"""A sweep varies the items of lists."""

from pathlib import Path
from typing import Any

import pytest

from structlearn.hpc.runtime.errors import ConfigError
from structlearn.jobs.sweep.file.expansion import load_sweep


def expand(folder: Path, text: str, *overrides: str) -> tuple[Any, ...]:
    (folder / "sweep.yaml").write_text(f"run_dir: {folder / 'runs'}\n{text}")
    return load_sweep(folder / "sweep.yaml", overrides).runs


def test_a_grid_reaches_into_the_list_of_a_variant(tmp_path: Path) -> None:
    text = """sweep:
      variants: {A: {regularizers: [{name: shade, strength: 5}]}}
      grid: {regularizers.0.strength: [1, 2, null]}
      exclude: [{Regularizers.0.Strength: 2}]"""
    runs = expand(tmp_path, text)
    assert [(run.label, run.config.regularizers[0].strength) for run in runs] == [("A strength=1", 1), ("A", 5)]


def test_items_make_the_same_runs_as_whole_lists(tmp_path: Path) -> None:
    runs = expand(tmp_path, "model: {widths: [8, 8]}", "--sweep.zip.model.widths.1", "[16, 32]")
    whole = expand(tmp_path, "sweep: {grid: {model.widths: [[8, 16], [8, 32]]}}")
    assert [run.id for run in runs] == [run.id for run in whole]
    assert [run.label for run in runs] == ["widths.1=16", "widths.1=32"]


def test_an_item_is_drawn(tmp_path: Path) -> None:
    runs = expand(tmp_path, "model: {widths: [8, 8]}\nsweep: {runs: 2, random: {model.widths.0: {integer: [3, 4]}}}")
    assert {run.config.model.widths for run in runs} == {(3, 8), (4, 8)}


def test_the_order_of_a_list_and_its_keys_does_not_matter(tmp_path: Path) -> None:
    text = "sweep: {grid: {penalties.0.strength: [3], penalties.0.name: [l2], penalties: [[{name: l1}]]}}"
    (run,) = expand(tmp_path, text)
    assert (run.config.penalties[0].name, run.config.penalties[0].strength) == ("l2", 3)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("command: echo {w}\nw: [1, 2]", [["1", "5"], ["1", "2"]]),
        ("command: echo {w.1} {w.0}\nw: [1, 2]", [["5", "1"], ["2", "1"]]),
        ("command: echo {w.1}", [["5"], ["null"]]),
    ],
)
def test_a_script_gets_its_items(tmp_path: Path, text: str, words: list[list[str]]) -> None:
    runs = expand(tmp_path, text + "\nsweep: {grid: {w.1: [5, null]}}")
    assert [run.launch.words[1:] for run in runs] == words


def test_an_item_that_would_not_reach_the_script_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"w\.1: .*no placeholder"):
        expand(tmp_path, "command: echo {w.0}\nw: [1, 2]")
