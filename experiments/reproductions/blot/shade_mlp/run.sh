#!/bin/sh
# Usage, in an empty folder: run.sh DATA, where DATA/cifar10 has the binary files. Run it again to resume.
set -eu
ln -sfn "$1" data
structlearn init --study blot-shade-cifar10 --force

# The rate falls to a hundredth in 40 epochs, where the study takes 460.
structlearn submit blot-shade-cifar10.yaml --cluster debug --resources.gpus_per_rank 0 --run_dir runs/shade \
  --data.root data/cifar10 --compute.threads 1 --checkpoint.min_interval_s 60 --evaluation.every_epochs 5 \
  --sweep.zip '{model: [{name: mlp, widths: [512, 512, 512], initialisation: glorot}],
    optimizer.lr: [0.1], schedule.factor: [0.891], epochs: [40]}' \
  --sweep.variants '{
    No regularizer: {},
    Weight decay: {tune: {optimizer.weight_decay: [5.0e-5, 5.0e-4, 0.005]}},
    SHADE: {regularizers: [{name: shade, logits: true}], tune: {regularizers.0.strength: [1.0e-4, 0.001, 0.01]}}}'

structlearn collect runs/shade --out shade.h5
structlearn paper shade.h5 --score test_accuracy --baseline 'variant=Weight decay'
