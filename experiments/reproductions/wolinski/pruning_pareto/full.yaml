# The source's setting (Wolinski 2020, section 3.5.4, fig. 3.5) as far as its text gives it: the sFC on MNIST, rate 1
# with scaling, phases of 50 epochs, three runs of each strength, which it does not name; nor batches, the split or
# thresholds. Without scaling the rate is tuned for each strength: here all rates are run, and the best is to be taken.
# ShrinkNets and the reversed group Lasso are not in Wolinski's figure. Not run here.
seeds: 3
units: [1000]
patience: 50
pruning_epochs: 5000
fine_tuning: [[1.0, 200], [0.1, 100], [0.01, 100]]
methods:
  baseline:
    {pruner: norm, batch_norm: true, strengths: [0.000001, 0.00001, 0.0001, 0.001], rates: [0.01, 0.1, 0.3, 1.0], options: {penalty: l2, threshold: 0, proximal: false}}
  scalp group_lasso sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.00002, 0.00006, 0.0002, 0.0006, 0.002], rates: [1.0], options: {penalty: group_lasso}}
  scalp group_lasso inverse:
    {pruner: scalp, batch_norm: true, scaling: inverse, strengths: [0.00002, 0.00006, 0.0002, 0.0006, 0.002], rates: [1.0], options: {penalty: group_lasso}}
  scalp group_lasso uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.00002, 0.00006, 0.0002, 0.0006, 0.002], rates: [1.0], options: {penalty: group_lasso}}
  scalp l2 sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001], rates: [1.0], options: {penalty: l2}}
  scalp l2 inverse:
    {pruner: scalp, batch_norm: true, scaling: inverse, strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001], rates: [1.0], options: {penalty: l2}}
  scalp l2 uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001], rates: [1.0], options: {penalty: l2}}
  scalp l1 sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001], rates: [1.0], options: {penalty: l1}}
  scalp l1 inverse:
    {pruner: scalp, batch_norm: true, scaling: inverse, strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001], rates: [1.0], options: {penalty: l1}}
  scalp l1 uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001], rates: [1.0], options: {penalty: l1}}
  bn_lasso:
    {pruner: bn_lasso, batch_norm: true, scaling: uniform, strengths: [0.00003, 0.0001, 0.0003, 0.001, 0.003], rates: [1.0], options: {proximal: true}}
  norm l1:
    pruner: norm
    batch_norm: false
    strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001]
    rates: [0.003, 0.01, 0.03, 0.1, 0.3]
    options: {penalty: l1, proximal: true}
  norm group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001]
    rates: [0.003, 0.01, 0.03, 0.1, 0.3]
    options: {penalty: group_lasso, proximal: true}
  norm sparse_group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001]
    rates: [0.003, 0.01, 0.03, 0.1, 0.3]
    options: {penalty: sparse_group_lasso, proximal: true}
  norm reversed_group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.00001, 0.00003, 0.0001, 0.0003, 0.001]
    rates: [0.003, 0.01, 0.03, 0.1, 0.3]
    options: {penalty: reversed_group_lasso, proximal: true}
  shrinknets:
    pruner: shrinknets
    batch_norm: true
    optimizer: adam
    strengths: [0.0001, 0.0003, 0.001, 0.003, 0.01]
    rates: [0.001]
    options: {weight_strength: 0.00001}
data: {name: mnist, validation: 0.1666667, batch_size: 64}
