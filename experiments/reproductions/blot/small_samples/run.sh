#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA has mnist/ and imagenette/val/.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/study.yaml .
structlearn submit study.yaml --cluster debug
structlearn paper runs/small_samples --rows variant --columns data.train_size --baseline variant=Dropout \
    --score test_accuracy --curve test_accuracy --x steps --width 17
