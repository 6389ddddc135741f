#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA has fashion-mnist/.
set -e
export STRUCTLEARN_DATA="$1"
structlearn submit "$(dirname "$0")/study.yaml" --cluster debug
structlearn paper runs/speedups --columns schedule --baseline variant=Plain --x steps

python - <<'END'
from structlearn.analysis import load

records = load("runs/speedups")
names = {"config.schedule.name": "schedule", "variant": "variant", "config.seed": "seed", "step": "step"}
names |= {"valid_accuracy": "accuracy", "valid_loss": "loss"}
points = records.epochs.merge(records.runs[["run", "config.schedule.name", "variant", "config.seed"]])
points = points[list(names)].rename(columns=names).sort_values(["schedule", "variant", "seed", "step"])
points.to_csv("curves.csv", index=False, float_format="%.5g")
END
