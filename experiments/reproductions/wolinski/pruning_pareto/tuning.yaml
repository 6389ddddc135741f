# The learning rates of the methods without scaling, and the baseline's weight decay: one short run each, with a smaller
# network. Its rows are in results/tuning.
seeds: 1
units: [300]
patience: 6
pruning_epochs: 12
fine_tuning: [[1.0, 2], [0.1, 1], [0.01, 1]]
methods:
  norm l1: {pruner: norm, batch_norm: false, strengths: [0.001], rates: [0.03, 0.1, 0.3], options: {penalty: l1, proximal: true}}
  norm group_lasso:
    {pruner: norm, batch_norm: false, strengths: [0.001], rates: [0.03, 0.1, 0.3], options: {penalty: group_lasso, proximal: true}}
  norm sparse_group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.001]
    rates: [0.03, 0.1, 0.3]
    options: {penalty: sparse_group_lasso, proximal: true}
  norm reversed_group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.001]
    rates: [0.03, 0.1, 0.3]
    options: {penalty: reversed_group_lasso, proximal: true}
  baseline:   # a penalty lambda sum w^2 is a weight decay of 2 lambda
    {pruner: norm, batch_norm: true, strengths: [0.00001, 0.0001, 0.001], rates: [0.03, 0.1, 0.3], options: {penalty: l2, threshold: 0, proximal: false}}
data: {name: fashion-mnist, train_size: 10000, validation: 0.05, batch_size: 64}
