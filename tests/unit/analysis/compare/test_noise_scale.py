"""The noise scale and its interval against simulated gradients; its line and the smoothness in the report."""

import math

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis.compare.noise_scale import noise_scale
from structlearn.analysis.report import report


def simulated(rng, scale, count, *, batch=32, ranks=4, size=1.0):
    """Rows for Gaussian gradients of 30 entries, with this noise scale and a true gradient of this size."""
    own = size * (np.eye(30)[0] + rng.normal(size=(count, ranks, 30)) * math.sqrt(scale * ranks / batch / 30))
    parts, whole = np.square(own).sum(2).mean(1), np.square(own.mean(1)).sum(1)
    variance = (parts - whole) * batch / (ranks - 1)
    columns = {"step": np.arange(count), "batch": batch, "signal": whole - variance / batch, "variance": variance}
    return pd.DataFrame({"run": "a", **columns})


@pytest.mark.parametrize(("scale", "count", "ranks"), [(10, 12, 4), (100, 40, 2), (1000, 40, 2)])
def test_the_interval_holds_the_truth_19_times_in_20(scale, count, ranks):
    rng = np.random.default_rng(0)
    found = np.array([noise_scale(simulated(rng, scale, count, ranks=ranks)) for _ in range(200)])
    assert ((found[:, 1] <= found[:, 0]) & (found[:, 0] <= found[:, 2])).all()
    assert 0.9 <= ((found[:, 1] <= scale) & (scale <= found[:, 2])).mean() <= 0.995


def test_parts_of_a_training_count_by_their_progress_and_not_by_the_size_of_their_gradients():
    rng = np.random.default_rng(0)
    rows = pd.concat([simulated(rng, 32, 2000, size=100.0), simulated(rng, 96, 2000)])
    progress = np.array([1 / (1 + 32 / 32), 1 / (1 + 96 / 32)])
    assert noise_scale(rows)[0] == pytest.approx(np.average([32, 96], weights=progress), rel=0.03)


def test_few_or_broken_measurements_give_no_number_and_a_lost_signal_no_upper_end():
    rows = simulated(np.random.default_rng(0), 10, 6)
    assert np.isnan(noise_scale(rows.iloc[:0])).all()
    assert np.isnan(noise_scale(rows.assign(variance=[1, 1, 1, math.nan, math.inf, math.nan]))).all()
    middle, low, high = noise_scale(rows.assign(signal=[0.1, -0.1, 0.1, -0.1, 0.1, -0.11], variance=320.0))
    assert middle == high == math.inf
    assert 1000 < low < 10_000


def test_a_signal_below_zero_gives_no_lower_end():
    """Samples are drawn without replacement, so that batches near the size of the data set give such a signal."""
    rows = simulated(np.random.default_rng(0), 10, 6).assign(signal=[-1.0, -1.1] * 3, variance=320.0)
    assert noise_scale(rows) == (math.inf, 0, math.inf)


def test_the_report_has_a_line_for_each_setting_and_the_figure(write_run, config_of, columns_of, tmp_path):
    for name, scale, seed in (("sgd", 100, 0), ("sgd", 100, 1), ("adam", 1e7, 0)):
        rows = simulated(np.random.default_rng(seed), scale, 2000 if name == "sgd" else 10, ranks=2)
        columns = columns_of(3, seed, 0.4, 2) | {"noise": dict(rows.drop(columns="run").items())}
        ranges = dict.fromkeys(("lr", "loss", "loss_low", "loss_high", "change_low", "change_high"), (1.0, math.nan))
        columns["smoothness"] = {"step": [5, 10], "smoothness": [math.nan] * 2, **ranges}
        config = config_of(seed=seed, optimizer={"name": name})
        write_run(tmp_path / "runs" / f"{name}{seed}", config=config, columns=columns)
    page = report(tmp_path / "runs", tmp_path / "out", figure=["smoothness"]).read_text()
    lost, found = pd.read_csv(tmp_path / "out" / "noise.csv").itertuples()
    assert (found.measurements, found.global_batch) == (4000, 32)
    assert found.noise_scale_low < 100 < found.noise_scale_high < 110
    assert found.paying_ranks == pytest.approx(found.noise_scale / 16)
    assert lost.noise_scale_high == math.inf
    assert "how many ranks speed training up" in page
    assert "above " in page
    assert (tmp_path / "out" / "smoothness.png").exists()
