#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA has the data sets that the README names.
set -e
here=$(cd "$(dirname "$0")" && pwd)
export PYTHONPATH="$here/../../.."
[ -e data ] || ln -s "$1" data
cp "$here"/study.yaml "$here"/*.py "$here"/../auto_unseen/unseen_*.py .
structlearn submit study.yaml --cluster debug --only part=hard,held_out
structlearn submit study.yaml --cluster debug --only part=known --only seed=0,1,2
python verdict.py runs/auto_suite > table.md
