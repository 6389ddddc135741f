"""The mean and standard deviation over seeds, against pandas and at their limits."""

import numpy as np
import pandas as pd

from structlearn.analysis.seed_statistics import mean_and_std, summarize_by_setting


def test_the_summary_of_each_setting_is_that_of_pandas():
    rng = np.random.default_rng(0)
    values = pd.Series([*np.where(rng.random(40) < 0.2, np.nan, rng.random(40)), 0.5, np.nan])
    settings = pd.Series([*rng.choice(list("cab"), 40), "one value", "no value"], name="group")
    expected = values.groupby(settings, sort=False).agg(["count", "mean", "std"])
    pd.testing.assert_frame_equal(summarize_by_setting(values, settings), expected, rtol=1e-12)
    assert summarize_by_setting(values[:0], settings[:0]).shape == (0, 3)


def test_equal_values_have_no_spread_and_infinite_ones_an_undefined_one():
    mean, std = mean_and_std(np.array([[0.1, 0.1, 0.1], [1.0, np.inf, 2.0], [1.0, 2.0, 3.0]]))
    np.testing.assert_allclose(mean, [0.1, np.inf, 2.0])
    np.testing.assert_array_equal(std, [0.0, np.nan, 1.0])
