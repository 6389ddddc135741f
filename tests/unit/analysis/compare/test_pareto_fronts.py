"""The figure of scores against size."""

import numpy as np

from structlearn.analysis import load
from structlearn.analysis.html_report.all_sections import build_sections
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.report_options import read_options
from structlearn.analysis.run_selection import arrange_records


def test_a_staircase_joins_the_settings_that_no_smaller_one_beats(tmp_path, write_run, config_of, columns_of):
    for size, accuracy in ((10, 0.7), (20, 0.9), (30, 0.8)):
        columns = columns_of(1, 0, 0.4, 1)
        columns["epochs"] |= {"valid_accuracy": [accuracy], "parameters": [size]}
        write_run(tmp_path / str(size), world=1, columns=columns, config=config_of(model__widths=[size, 5]))
    options = read_options()
    figure = build_sections(ReportData(*arrange_records(load(tmp_path), options), options))["pareto_size"].draw()
    (staircase,) = (line for line in figure.axes[0].lines if line.get_drawstyle() == "steps-post")
    np.testing.assert_allclose(staircase.get_xydata(), [[10, 70], [20, 90]])
