#!/bin/sh
# Usage, in an empty folder: run.sh DATA, where DATA/cifar10 has the binary files. Run it again to resume.
set -eu
ln -sfn "$1" data
structlearn init --study wolinski-alrao-cifar10 --force

structlearn submit wolinski-alrao-cifar10.yaml --cluster debug --resources.gpus_per_rank 0 --run_dir runs/alrao \
  --data.root data/cifar10 --compute '{threads: 1, channels_last: true}' --checkpoint.min_interval_s 60 \
  --data.train_size 8000 --evaluation.samples 2000 \
  --sweep.seeds 3 --sweep.published null --sweep.grid '{model.name: [vgg11]}' \
  --model '{name: vgg11, width: 0.125, initialisation: torch, dropout: 0}' \
  --sweep.tuning null --sweep.variants.SGD.tune null --sweep.variants.SGD.optimizer.lr 0.1 \
  '--sweep.variants.Default Alrao' '{optimizer: {name: alrao}}'

# Each epoch has scored 2,000 images. This scores the selected models on all 10,000.
structlearn evaluate runs/alrao --data data/cifar10

structlearn collect runs/alrao --out alrao.h5
structlearn paper alrao.h5 --score test_accuracy_on_cifar10,test_loss_on_cifar10 --baseline variant=SGD
