"""Metrics that runs have recorded under their own names, in frames, tables, the report and exports."""

import json

import numpy as np
import pytest

from structlearn.analysis import RecordError, load, tables
from structlearn.analysis.exports.history import iter_histories
from structlearn.analysis.report import report
from structlearn.analysis.report_options import OptionError

MODES = {"valid_moves": "max", "gap_std": "", "aux_task_loss": "min"}
"""Names that contain what the standard columns are recognized by."""


@pytest.fixture
def runs(tmp_path, write_run, config_of, columns_of):
    """Two settings with two seeds each. The one with the better accuracy is worse by the monitor."""
    for rate, quality, moves in ((0.1, 0.2, 3.0), (0.01, 0.8, 7.0)):
        for seed in range(2):
            columns = columns_of(3, seed, quality, 2)
            values = moves + seed / 8 + np.array([0.0, 1.0, 0.5])
            columns["epochs"] |= {f"{part}_{name}": values for name in MODES for part in ("valid", "test")}
            columns["epochs"] |= {"valid_accuracy": np.full(3, 1 / moves)}
            config = config_of(seed=seed) | {"optimizer": {"name": "sgd", "lr": rate}}
            about = {"metrics": json.dumps(MODES), "monitor": "valid_valid_moves", "answer_epoch": 2}
            write_run(tmp_path / "runs" / f"{rate}-{seed}", config=config, columns=columns, **about)
    return tmp_path / "runs"


def test_the_monitor_ranks_the_settings_unless_a_run_lacks_it(runs, write_run):
    records = load(runs)
    assert sorted(records.runs["test_gap_std"]) == [4, 4.125, 8, 8.125]
    assert set(records.runs["best_epoch"]) == {2}
    settings = tables.group_table(records.runs)
    row, name = tables.best_setting(settings)
    assert (name, settings["config.optimizer.lr"][row], settings[name][row]) == ("valid_valid_moves", 0.01, 8.0625)
    history = next(iter_histories(records))
    assert "result/test_gap_std" in history.results
    assert any("epochs/valid_aux_task_loss" in point.values for point in history.points)
    write_run(runs / "without")
    mixed = load(runs)
    assert mixed.epochs.groupby("run")["test_gap_std"].count().to_dict()["without"] == 0
    assert tables.best_setting(tables.group_table(mixed.runs))[1] == "valid_accuracy"


@pytest.mark.usefixtures("unrendered")
def test_the_report_goes_by_the_monitor_or_the_metric_that_is_asked_for(runs, tmp_path):
    page = report(runs, tmp_path / "out", panel="valid_gap_std").read_text()
    assert "Best validation valid_moves: 8.0625 ± 0.0884 (lr 0.01" in page
    assert "test gap_std" in page
    page = report(runs, tmp_path / "out", metric="valid_gap_std=min", figure="differences").read_text()
    assert "Best validation gap_std: 4.0625" in page
    for metric, message in (("valid_gap_std", "valid_gap_std=min or"), ("test_gap_std", "did you mean valid_gap_std")):
        with pytest.raises(OptionError, match=message):
            report(runs, tmp_path / "out", metric=metric)


@pytest.mark.parametrize("modes", ['{"../x": "max"}', '{"f1": "up"}', '{"f1": "max"}', "[1]"])
def test_a_record_with_a_bad_list_of_metrics_is_an_error(tmp_path, write_run, modes):
    with pytest.raises(RecordError, match=r"metrics|valid_f1"):
        load(write_run(tmp_path / "run", metrics=modes))


def test_runs_that_each_follow_their_own_loss_are_ranked_by_a_common_score(tmp_path, write_run, config_of, columns_of):
    for smoothing, loss, accuracy in ((0.0, 0.2, 0.7), (0.1, 0.9, 0.8)):
        columns = columns_of(3, 0, 0.4, 2)
        columns["epochs"] |= {"valid_loss": np.full(3, loss), "valid_accuracy": np.full(3, accuracy)}
        config = config_of() | {"loss": {"name": "a:b", "options": {"smoothing": smoothing}}}
        write_run(tmp_path / str(smoothing), config=config, columns=columns, monitor="valid_loss", answer_epoch=2)
    assert tables.best_setting(tables.group_table(load(tmp_path).runs))[1] == "valid_accuracy"
    assert tables.best_setting(tables.group_table(load(tmp_path / "0.1").runs))[1] == "valid_loss"
    for seed in range(2):
        write_run(tmp_path / "built-in" / str(seed), config=config_of(seed=seed), monitor="valid_loss")
    assert tables.best_setting(tables.group_table(load(tmp_path / "built-in").runs))[1] == "valid_loss"
