"""Curves by step in `paper` and `report`: any column, on the run's axis, with every spike."""

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis import load, paper
from structlearn.analysis.html_report.curve_sections import curve_sections, step_sections
from structlearn.analysis.html_report.report_data import ReportData
from structlearn.analysis.plots.spikes import describe_spikes, mark_peaks, with_peaks
from structlearn.analysis.report_options import OptionError, read_options
from structlearn.analysis.run_selection import arrange_records

SPIKE, TOKENS = 50.0, 8


@pytest.fixture
def write(tmp_path, write_run, config_of, columns_of):
    """Write a run of three epochs with a row for each of its steps, or with none."""

    def add(name, count=120, *, seed=0, axis="epochs", lr=0.1, **changes):
        columns, step = columns_of(3, seed, 0.4, 1), np.arange(1, count + 1)
        ends = np.arange(1, 4) * (count or 120) // 3
        columns["epochs"] |= {"step": ends, "tokens": TOKENS * ends, "mine": [7.0] * 3}
        columns["epochs"] |= {"regularizer_loss": [0.3, 0.2, 0.1], "penalty": [3.0, 2.0, 1.0]}
        if count:
            loss = 2 + np.random.default_rng(seed).random(count)
            columns["steps"] = {"step": step, "loss": loss, "loss_max": loss + 1, "gradient_norm": 2 * loss}
            columns["steps"] |= {"lr": 1 / step, "tokens": TOKENS * step, "mine": -loss}
            for column, (row, value) in changes.items():
                columns["steps"][column][row] = value
        config = config_of(seed=seed, optimizer__lr=lr)
        write_run(tmp_path / name, world=1, columns=columns, config=config, axis=axis, series='["mine"]')

    return add


def sections(folder, build, **given):
    options = read_options(**given)
    study = ReportData(*arrange_records(load(folder), options), options)
    return list(build(study, study.tasks[0]))


def highest_point(axes):
    return max((y, x) for line in axes.lines for x, y in line.get_xydata())


def test_each_column_by_step_and_each_term_is_a_curve(write, tmp_path):
    write("run")
    records = load(tmp_path)
    for table, names in (("steps", records.steps.columns.drop("run")), ("epochs", ["regularizer_loss", "penalty"])):
        for name in names:
            assert paper.curves(records, curve=name)["mean"].tolist() == getattr(records, table)[name].tolist()


def test_a_series_is_drawn_by_epoch_if_a_run_has_no_steps(write, tmp_path):
    write("with")
    write("without", 0, lr=0.2)
    assert paper.curves(tmp_path, curve="mine")["mean"].tolist() == [7.0] * 6
    assert len(paper.curves(tmp_path, curve="steps/mine")) == 120


def test_without_steps_the_error_names_the_key_and_the_report_has_no_section(write, tmp_path):
    write("run", 0)
    with pytest.raises(OptionError, match=r"record\.every_steps"):
        paper.curves(tmp_path, curve="gradient_norm")
    assert sections(tmp_path, step_sections) == []


@pytest.mark.parametrize("count", [120, 3000])
def test_a_spike_within_one_row_of_one_seed_keeps_its_height_and_place(write, tmp_path, count):
    write("calm", count)
    write("other", count, seed=2)
    write("spiky", count, seed=1, loss_max=(76, SPIKE), gradient_norm=(77, SPIKE))
    (section,) = sections(tmp_path, step_sections)
    loss, norm = section.draw().axes
    assert [highest_point(loss), highest_point(norm)] == [(SPIKE, 77), (SPIKE, 78)]
    assert min(loss.get_ylim()[1], norm.get_ylim()[1]) >= SPIKE
    (axes,) = paper.figure(tmp_path, curve="loss").axes
    assert highest_point(axes) == (SPIKE, 77)
    assert max(len(line.get_xdata()) for line in axes.lines) < 1000
    assert axes.lines[-1].get_xdata()[-1] == pytest.approx(count, rel=0.002)


def test_a_long_series_keeps_its_dips(write, tmp_path):
    write("run", 3000, mine=(2000, -SPIKE))
    (axes,) = paper.figure(tmp_path, curve="mine").axes
    assert min(line.get_ydata().min() for line in axes.lines) == -SPIKE


def test_a_norm_that_is_not_finite_is_marked(write, tmp_path):
    write("run", gradient_norm=(49, np.inf))
    (axes,) = paper.figure(tmp_path, curve="gradient_norm").axes
    assert [line.get_xdata().tolist() for line in axes.lines if line.get_linestyle() == "None"] == [[50]]


def test_a_run_that_diverges_in_its_first_row_is_marked(write, tmp_path):
    write("calm")
    every_row = slice(None)
    write("lost", 3, lr=9.0, loss=(every_row, np.nan), loss_max=(every_row, np.inf), gradient_norm=(every_row, np.inf))
    (section,) = sections(tmp_path, step_sections)
    for axes in section.draw().axes:
        assert [line.get_xdata()[0] for line in axes.lines if line.get_linestyle() == "None"] == [1]


def test_a_value_that_a_script_calls_loss_max_is_no_peak():
    steps = pd.DataFrame({"run": ["script", "ours"], "loss": 1.0, "loss_max": [SPIKE, 2.0]})
    runs = pd.DataFrame({"run": ["script", "ours"], "config.command": ["python train.py", None]})
    assert with_peaks(mark_peaks(steps, runs), ["loss"]).max(axis=None) == 2.0
    assert describe_spikes(mark_peaks(steps[:1], runs), ["loss"]) == []


@pytest.mark.parametrize(
    ("axes", "by_epoch", "by_step"),
    [(["epochs"], 3, 120), (["steps"], 120, 120), (["tokens"], 960, 960), (["tokens", "epochs"], 120, 120)],
)
def test_figures_use_the_axis_of_their_runs(write, tmp_path, axes, by_epoch, by_step):
    for seed, axis in enumerate(axes):
        write(axis, seed=seed, axis=axis)
    for curve, build, end in (("valid_loss", curve_sections, by_epoch), ("loss", step_sections, by_step)):
        (section,) = sections(tmp_path, build, panel=curve)
        for figure in (section.draw(), paper.figure(tmp_path, curve=curve)):
            assert figure.axes[0].lines[-1].get_xdata()[-1] == end
