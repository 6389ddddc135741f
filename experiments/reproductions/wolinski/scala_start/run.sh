#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA has fashion-mnist/, and cifar10/ with the binary files.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/study.yaml "$here"/networks.py .
export STRUCTLEARN_DATA="$PWD/data"
structlearn submit study.yaml --cluster debug
structlearn paper runs/scala_start --score test_accuracy,test_moved_first,test_moved_last --width 17
