#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA/fashion-mnist has the four files of Fashion-MNIST.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/shallow.yaml "$here"/deep.yaml "$here"/networks.py .
export STRUCTLEARN_DATA="$PWD/data"
structlearn submit shallow.yaml --cluster debug
structlearn submit deep.yaml --cluster debug
structlearn paper runs/shallow runs/deep --rows variant --columns model.layers --with-failed \
    --baseline 'variant=ReLU on the edge' --width 17
