#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA has imagenette/, and cifar10/ with the binary files.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/*.yaml "$here"/*.py "$here"/../../_shared/image_tasks.py "$here"/../../_shared/half_size.py .
structlearn submit study.yaml --cluster debug
structlearn submit from_scratch.yaml --cluster debug
structlearn paper runs/pretrained_pruning --score test_accuracy,flops --baseline variant=budget --width 17
structlearn paper runs/from_scratch --score test_accuracy,flops --baseline variant=Narrow --out from_scratch
python latency.py runs/pretrained_pruning > latency.csv
