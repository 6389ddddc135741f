#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA/cifar10 has the binary files of CIFAR-10.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/study.yaml "$here"/../../../_shared/half_size.py .
structlearn submit study.yaml --cluster debug
structlearn paper runs/shade_reve --rows variant --columns model --baseline 'variant=Weight decay' \
    --score test_accuracy,train_loss --width 17
