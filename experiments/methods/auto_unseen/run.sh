#!/bin/sh
# Run in an empty folder, on an idle machine: run.sh DATA, where DATA has fashion-mnist/, mnist/, trec/ and shakespeare.txt.
set -e
here=$(dirname "$0")
[ -e data ] || ln -s "$1" data
cp "$here"/study.yaml "$here"/unseen_*.py "$here"/../../_shared/muon.py .
structlearn submit study.yaml --cluster local
structlearn status runs/auto_unseen --follow

paper="structlearn paper runs/auto_unseen --columns model --baseline variant=AdamW"
$paper --x steps --out steps
$paper --x train_seconds --score test_loss,train_seconds --out seconds
