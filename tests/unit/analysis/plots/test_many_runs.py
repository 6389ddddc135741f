"""Figures of very many runs and ranks, and texts that are too deep for the quick parser."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from structlearn.analysis import RecordError, load
from structlearn.analysis.plots import learning_curves, time_profile
from structlearn.analysis.plots.throughput_forecast import throughput_figure
from structlearn.analysis.records.reader import parse_yaml, translate_hdf5_errors


def test_many_lines_are_one_object_with_the_same_points(
    tmp_path: Path, write_run: Any, config_of: Any, monkeypatch: Any
) -> None:
    for seed, state in enumerate(["done", "done", "stopped", "failed"]):
        write_run(tmp_path / str(seed), config=config_of(seed=seed), state=state, epochs=1 if seed == 2 else 3)
    records = load(tmp_path)
    single = learning_curves.learning_curves(records.epochs, records.runs).axes[-1]
    monkeypatch.setattr(learning_curves, "_MAX_SEPARATE_LINES", 1)
    bundled: Any = learning_curves.learning_curves(records.epochs, records.runs).axes[-1]
    mean, point, failed, cross = (line.get_xydata() for line in single.lines)
    lines, points, crosses, _band = bundled.collections
    np.testing.assert_equal([line.get_xydata() for line in bundled.lines], [mean])
    np.testing.assert_equal(lines.get_segments(), [point, failed])
    np.testing.assert_equal([points.get_offsets().data, crosses.get_offsets().data], [point, cross])
    assert bundled.get_ylim() == pytest.approx(single.get_ylim())


def test_of_too_many_bars_the_longest_are_drawn(
    tmp_path: Path, write_run: Any, config_of: Any, monkeypatch: Any
) -> None:
    for seed, epochs in enumerate([2, 1, 3]):
        write_run(tmp_path / str(seed), config=config_of(seed=seed), epochs=epochs)
    records = load(tmp_path)
    monkeypatch.setattr(time_profile, "BARS", 2)
    axes = learning_curves.time_profile(records.profile, records.runs).axes[0]
    assert [label.get_text()[-6:] for label in axes.get_yticklabels()] == ["seed 0", "seed 2"]
    assert axes.figure.get_suptitle() == "2 longest of 3"


def test_a_deeply_nested_config_is_an_error_and_no_crash() -> None:
    with pytest.raises(RecordError, match="recursion"), translate_hdf5_errors(Path("record.h5")):
        parse_yaml("- " * 200_000)


def test_a_forecast_has_lines_that_differ_in_grey_and_rings_on_the_choice() -> None:
    rows = [(8, {"sync": 6.0, "gossip": 7.0}, "sync"), (16, {"sync": 4.0, "gossip": 14.0}, "gossip")]
    _, sync, gossip, rings = throughput_figure(rows, "", "").axes[1].lines
    assert sync.get_marker() != gossip.get_marker()
    assert sync.get_ydata() == pytest.approx([75, 25])
    assert rings.get_ydata() == pytest.approx([75, 87.5])
