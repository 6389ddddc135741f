# Another choice, for comparison: three times the strength, and the threshold of Wolinski 2020, section 4.8.1. Its rows
# are in results/strong; broken off after the first seed and half of the second.
seeds: 3
units: [250, 500, 1000, 2000]
patience: 20
pruning_epochs: 100
fine_tuning: [[1.0, 3], [0.1, 3], [0.01, 2]]
methods:
  scalp sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.006], rates: [1.0], options: {penalty: group_lasso}}
  scalp uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.006], rates: [1.0], options: {penalty: group_lasso}}
  bn_lasso:
    {pruner: bn_lasso, batch_norm: true, scaling: uniform, strengths: [0.01], rates: [1.0], options: {threshold: 0.01, proximal: false}}
data: {name: fashion-mnist, train_size: 10000, validation: 0.05, batch_size: 128}
