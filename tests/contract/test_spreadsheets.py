"""In the csv files of reports and predictions, text stays text and numbers stay numbers."""

import csv

import numpy as np
import pandas as pd
import pytest

from structlearn.analysis.table_writers import write_table
from structlearn.hpc.trained.prediction_files import PredictionBatches, write_batches

FORMULAS = ["=1+1", "+a", "-b", "@SUM(A1)", "-1+2", "-1_0", "-infinity", " =1", "\tx"]
OTHERS = ["-1", "+2.5", "-1e-05", "-.5", "a=b", ""]


@pytest.mark.parametrize("command", ["report", "predict"])
def test_only_texts_that_would_be_formulas_get_an_apostrophe(tmp_path, command):
    texts = [*FORMULAS, *OTHERS, "a\r=b"]
    columns = {"=name": np.array(texts), "loss": np.full(len(texts), -0.25)}
    if command == "report":
        write_table(pd.DataFrame(columns), tmp_path, "a")
    else:
        write_batches(PredictionBatches(len(texts), np.array([]), [columns]), tmp_path / "a.csv")
    with (tmp_path / "a.csv").open(newline="") as file:
        head, *rows = csv.reader(file)
    assert head == ["'=name", "loss"]
    assert rows == [[text, "-0.25"] for text in [*(f"'{each}" for each in FORMULAS), *OTHERS, "a\n=b"]]
