# One core, 12 minutes. [N, N, 10] on Fashion-MNIST, normalised to mean 0 and variance 1. All runs of a seed
# see the same images (a stratified subset) and take the same batches.
seeds: 3
units: [250, 500, 1000, 2000]
patience: 12         # epochs without fewer units or a better validation accuracy that end pruning (Wolinski: 50)
pruning_epochs: 60   # at most
fine_tuning: [[1.0, 3], [0.1, 3], [0.01, 2]]   # a factor on the rate, and epochs with it (Wolinski: 50 without improvement each)
methods:
  scalp sqrt_log:
    pruner: scalp
    batch_norm: true
    scaling: sqrt_log
    strengths: [0.002]
    rates: [1.0]
    options: {penalty: group_lasso, threshold: 0.01}
  bn_lasso:
    pruner: bn_lasso
    batch_norm: true
    scaling: uniform   # so that rate 1 suits it, too
    strengths: [0.01]
    rates: [1.0]
    options: {threshold: 0.01, proximal: false}
  scalp uniform:
    pruner: scalp
    batch_norm: true
    scaling: uniform
    strengths: [0.006]   # with 0.002 pruning has not come to an end after 60 epochs
    rates: [1.0]
    options: {penalty: group_lasso, threshold: 0.01}
data: {name: fashion-mnist, train_size: 10000, validation: 0.05, batch_size: 128}
