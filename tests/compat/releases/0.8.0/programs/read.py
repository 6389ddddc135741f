"""A user's program that reads its records. Call: read.py FOLDER-OR-FILE RUNS."""

import sys

from structlearn import analysis

records = analysis.load(sys.argv[1])
assert len(records.runs) == int(sys.argv[2]), (len(records.runs), records.problems)
assert {"train_loss", "valid_loss", "valid_accuracy", "test_accuracy", "parameters"} <= set(records.epochs.columns)
assert (records.epochs.groupby("run").test_accuracy.last() > 0.1).all()
print("read:", len(records.runs), "runs,", len(records.epochs), "epochs,", len(records.exchange), "ranks")
