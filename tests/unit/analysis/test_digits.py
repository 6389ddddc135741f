"""Tables have the digits that tell their rows apart, and no more."""

import math

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis.formatting import format_frame
from structlearn.analysis.paper.number_cells import format_differences, format_means
from structlearn.analysis.plots.drawing import needs_log_scale
from structlearn.analysis.setting_labels import SettingLabels

NAN = math.nan


@pytest.mark.parametrize(
    ("means", "spreads", "cells", "bold"),
    [
        ([3.2752, 3.2848], NAN, ["3.275", "3.285"], [0]),
        ([3.2752, 3.4848], NAN, ["3.28", "3.48"], [0]),
        ([3.2749, 3.2751, 3.272], NAN, ["3.2749", "3.2751", "3.2720"], [2]),
        ([3.2752, 3.2752003, 4], NAN, ["3.28", "3.28", "4.00"], [0, 1]),
        ([3.2752, 3.2848], 0.03, ["3.28 ± 0.03", "3.28 ± 0.03"], []),
        ([3.276, 3.284], [NAN, 0.03], ["3.28", "3.28 ± 0.03"], []),
        ([12345.1, 12345.4, NAN], NAN, ["12,345.1", "12,345.4", "–"], [0]),
        ([1.231e-7, 1.234e-7], NAN, ["1.231e−07", "1.234e−07"], [0]),
        ([2.78e-24, 5e-24], 6.08e-25, ["2.78e−24 ± 6.08e−25", "5.00e−24 ± 6.08e−25"], [0]),
        ([1.234e20, 5e20], 2e18, ["1.23e+20 ± 2.00e+18", "5.00e+20 ± 2.00e+18"], [0]),
        ([3e-7, 0.0213, 0.3, 4e19], NAN, ["3.00e−07", "0.0213", "0.3000", "4.00e+19"], [0]),
        ([-1e-4, 1, 2], NAN, ["0.00", "1.00", "2.00"], [0]),
        ([math.inf, 1, 2], NAN, ["inf", "1.00", "2.00"], [1]),
    ],
)
def test_means_get_digits_until_they_differ_unless_the_seeds_differ_more(means, spreads, cells, bold) -> None:
    summary = pd.DataFrame({"mean": means, "std": spreads})
    assert format_means(summary, 1, "min", is_count=False) == (cells, bold)


@pytest.mark.parametrize(
    ("score", "least", "is_log"),
    [
        ("valid_relative_l2", 0.003, True),
        ("test_rel_l2_on_fine", 0.003, True),
        ("valid_rmse", 0.003, True),
        ("valid_relative_l2", 0.2, False),
        ("valid_r2", 0.003, False),
    ],
)
def test_errors_that_span_decades_get_a_logarithmic_axis(score, least, is_log) -> None:
    assert needs_log_scale(pd.DataFrame({score: [0.9, least]})) == is_log


def test_noisy_rows_do_not_hide_the_difference_of_two_steady_ones() -> None:
    summary = pd.DataFrame({"mean": [3.271, 3.272, 3.274, 4, 5], "std": [0.001, 0.5, 0.001, 0.5, 0.5]})
    cells, bold = format_means(summary, 1, "min", is_count=False)
    assert (cells[0], cells[2], bold) == ("3.271 ± 0.001", "3.274 ± 0.001", [0])


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        ([[-0.3, -20, 19.4]], [["−0.3", "−20", "+19"]]),
        ([[1.5, 0.004, 3]], [["+1.5", "+0.004", "+3.0"]]),
        ([[-1e-7, -2, 2]], [["+0.0", "−2.0", "+2.0"]]),
        ([[0.0004, NAN, NAN], [2, NAN, NAN], [3, NAN, NAN]], [["+0.0004"], ["+2.0"], ["+3.0"]]),
        ([[1.51, NAN, NAN], [1.54, NAN, NAN]], [["+1.51"], ["+1.54"]]),
    ],
)
def test_a_difference_reads_zero_only_if_it_is_zero(values, texts) -> None:
    assert [row[: len(texts[0])] for row in format_differences(np.array(values))] == texts


@pytest.mark.parametrize(
    ("name", "means", "spread", "cells"),
    [
        ("test_loss", [0.00121, 0.00124], NAN, ["0.00121", "0.00124"]),
        ("test_loss", [0.00121, 0.00124], 1e-5, ["0.00121 ± 0.00001", "0.00124 ± 0.00001"]),
        ("test_loss", [0.00121, 0.00124], 2e-4, ["0.0012 ± 0.0002", "0.0012 ± 0.0002"]),
        ("test_loss", [12310.0, 12340.0], NAN, ["1.231e+04", "1.234e+04"]),
        ("test_accuracy", [0.76122, 0.76124], NAN, ["76.122", "76.124"]),
        ("test_rmse", [1200.1, 1200.4], NAN, ["1,200.1", "1,200.4"]),
    ],
)
def test_the_reports_settings_are_told_apart(name, means, spread, cells) -> None:
    frame = pd.DataFrame({name: means, f"{name}_std": spread})
    assert format_frame(frame, SettingLabels()).iloc[:, 0].tolist() == cells
