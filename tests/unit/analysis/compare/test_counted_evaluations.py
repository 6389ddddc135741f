"""Which evaluations of a run could have been its result."""

from types import SimpleNamespace

import pandas as pd

from structlearn.analysis.compare.counted_evaluations import could_be_result


def test_evaluations_count_from_the_first_epoch_of_the_last_level():
    epochs = pd.DataFrame({"run": ["cut"] * 3 + ["dense"] * 3, "epoch": [1, 2, 3] * 2, "step": [10, 20, 30] * 2})
    marks = epochs[["run", "epoch"]].assign(level=[0, 1, 1, 0, 0, 0], tier=1)
    steps = pd.DataFrame({"run": ["cut", "cut", "dense"], "step": [15, 20, 5]})
    assert could_be_result(SimpleNamespace(epochs=epochs, marks=marks), steps).tolist() == [False, True, True]
