#!/bin/sh
# Train both tasks in the current folder, and write results/. It needs an idle machine.
# The folder `texts` must hold four files *.txt of at least 264,000 bytes; README.md names ours.
set -eu
here=$(dirname "$0")
results=$here/results

structlearn init --study decentralized --force
cp "$here/causes.yaml" "$here/texts.yaml" "$here/texts.py" .
for name in decentralized causes texts; do
  structlearn submit "$name.yaml" --cluster local
  structlearn status "runs/$name" --follow
done

structlearn collect runs/decentralized --artifact "$results/decentralized.zip"
python "$here/slow_classes.py" runs/decentralized > "$results/slow_classes.csv"
structlearn paper runs/causes --score test_accuracy --out paper
cp paper/table.csv "$results/causes.csv"
structlearn paper runs/texts --score test_accuracy --score test_loss --score network_bytes --out paper
cp paper/table.csv "$results/texts.csv"

structlearn paper runs/decentralized --only callbacks.0.slowdown=1 --columns resources.ranks \
  --x network_bytes --width 17 --out paper
pdftoppm -png -r 150 -singlefile paper/figure.pdf "$results/bytes"
