#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA has the folders fashion-mnist and adult.
set -e
ln -sfn "$1" data
here=$(dirname "$0")
cp "$here"/fashion.yaml "$here"/adult.yaml "$here"/../../_shared/half_size.py .
for name in fashion adult; do
    structlearn submit $name.yaml --cluster debug
    structlearn paper runs/$name --score widths,test_accuracy --out paper/$name
done
