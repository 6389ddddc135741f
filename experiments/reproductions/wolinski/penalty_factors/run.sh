#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA/fashion-mnist has the four files of Fashion-MNIST.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/study.yaml "$here"/cvnn.yaml "$here"/../../../_shared/half_size.py .
structlearn submit study.yaml --cluster debug
structlearn submit cvnn.yaml --cluster debug
structlearn paper runs/cvnn --baseline 'variant=No penalty' --out cvnn
structlearn paper runs/penalty_factors --rows variant --score test_accuracy,parameters
structlearn paper runs/penalty_factors --only 'variant!=No penalty' --against pruning.strength \
    --score test_accuracy,parameters --width 17 --out strengths
