#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA/fashion-mnist has the four files of Fashion-MNIST.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/study.yaml "$here"/../../../_shared/half_size.py .
structlearn submit study.yaml --cluster debug
structlearn paper runs/pruning_pareto --score test_accuracy,parameters --width 17
