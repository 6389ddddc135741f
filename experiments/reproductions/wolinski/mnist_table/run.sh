#!/bin/sh
# Run in an empty folder: run.sh DATA, where DATA/mnist has the four files of MNIST.
set -e
ln -sfn "$1" data
structlearn init --study wolinski-pruning-mnist --force
submit() {
    structlearn submit wolinski-pruning-mnist.yaml --cluster debug --resources.gpus_per_rank 0 \
        --data.root data/mnist --compute '{precision: bfloat16, threads: 1}' "$@"
}

# The source's rows, each at one strength.
submit --run_dir runs/mnist_table \
    --sweep.variants.Baseline.tune null --sweep.variants.Baseline.pruning.strength 1e-4 \
    --sweep.variants.Baseline.data.batch_size 512 \
    --sweep.variants.BN-Lasso.grid '{pruning.strength: [3e-4]}' \
    '--sweep.variants.BN-Lasso unscaled.grid' '{pruning.strength: [1e-4], pruning.until_epoch: [100]}' \
    '--sweep.variants.ScaLP group Lasso sqrt_log.grid' '{pruning.strength: [2.5e-5]}' \
    --sweep.exclude '[{variant: Lasso}, {variant: Group Lasso}, {variant: ScaLP group Lasso uniform},
        {variant: ScaLP L2 sqrt_log}, {variant: ScaLP L2 inverse},
        {variant: BN-Lasso, seed: 1}, {variant: BN-Lasso, seed: 2}]'

structlearn paper runs/mnist_table --rows variant --score test_accuracy,parameters --width 17
