# One core, 51 minutes. The sFC, and a smaller one, on Fashion-MNIST, normalised to mean 0 and variance 1. All runs
# of a seed see the same images (a stratified subset) and take the same batches. Rates of methods without scaling, and the
# baseline's strength: from tuning.yaml.
seeds: 3
units: [300, 1000]   # 1000: the source's sFC
patience: 8          # epochs without fewer units or a better validation accuracy that end pruning (Wolinski: 50)
pruning_epochs: 20   # at most
fine_tuning: [[1.0, 2], [0.1, 2], [0.01, 1]]   # a factor on the rate, and epochs with it (Wolinski: 50 without improvement each)
methods:
  scalp group_lasso sqrt_log:
    pruner: scalp
    batch_norm: true
    scaling: sqrt_log
    strengths: [0.002, 0.006, 0.0006]
    rates: [1.0]
    options: {penalty: group_lasso, threshold: 0.01}
  bn_lasso:   # uniformly scaled, so that rate 1 suits it, too
    pruner: bn_lasso
    batch_norm: true
    scaling: uniform
    strengths: [0.003, 0.01, 0.001]
    rates: [1.0]
    options: {proximal: true}
  norm group_lasso:
    {pruner: norm, batch_norm: false, strengths: [0.001, 0.003, 0.0003], rates: [0.1], options: {penalty: group_lasso, proximal: true}}
  scalp group_lasso inverse:
    pruner: scalp
    batch_norm: true
    scaling: inverse
    strengths: [0.002, 0.006, 0.0006]
    rates: [1.0]
    options: {penalty: group_lasso, threshold: 0.01}
  baseline:   # weight decay of 2 lambda before fine-tuning; nothing is pruned
    {pruner: norm, batch_norm: true, strengths: [0.00001], rates: [0.3], options: {penalty: l2, threshold: 0, proximal: false}}
  norm l1:
    {pruner: norm, batch_norm: false, strengths: [0.001, 0.003, 0.0003], rates: [0.1], options: {penalty: l1, proximal: true}}
  scalp l2 sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.001, 0.003, 0.0003], rates: [1.0], options: {penalty: l2, threshold: 0.01}}
  scalp group_lasso uniform:
    pruner: scalp
    batch_norm: true
    scaling: uniform
    strengths: [0.002, 0.006, 0.0006]
    rates: [1.0]
    options: {penalty: group_lasso, threshold: 0.01}
  shrinknets:
    pruner: shrinknets
    batch_norm: true
    optimizer: adam
    strengths: [0.003, 0.01, 0.001]
    rates: [0.001]
    options: {weight_strength: 0.00001}
  norm reversed_group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.001, 0.003, 0.0003]
    rates: [0.3]
    options: {penalty: reversed_group_lasso, proximal: true}
  scalp l2 inverse:
    {pruner: scalp, batch_norm: true, scaling: inverse, strengths: [0.001, 0.003, 0.0003], rates: [1.0], options: {penalty: l2, threshold: 0.01}}
  norm sparse_group_lasso:
    pruner: norm
    batch_norm: false
    strengths: [0.001, 0.003, 0.0003]
    rates: [0.1]
    options: {penalty: sparse_group_lasso, proximal: true}
  scalp l1 sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.001, 0.003, 0.0003], rates: [1.0], options: {penalty: l1, threshold: 0.01}}
  scalp l1 inverse:
    {pruner: scalp, batch_norm: true, scaling: inverse, strengths: [0.001, 0.003, 0.0003], rates: [1.0], options: {penalty: l1, threshold: 0.01}}
  scalp l1 uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.001, 0.003, 0.0003], rates: [1.0], options: {penalty: l1, threshold: 0.01}}
  # Subgradients, where those above take proximal steps, and the other way round.
  norm group_lasso subgradient:
    {pruner: norm, batch_norm: false, strengths: [0.003], rates: [0.1], options: {penalty: group_lasso, proximal: false}}
  norm l1 subgradient:
    {pruner: norm, batch_norm: false, strengths: [0.003], rates: [0.1], options: {penalty: l1, proximal: false}}
  scalp group_lasso sqrt_log proximal:
    pruner: scalp
    batch_norm: true
    scaling: sqrt_log
    strengths: [0.006]
    rates: [1.0]
    options: {penalty: group_lasso, threshold: 0.01, proximal: true}
  scalp l1 sqrt_log proximal:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.003], rates: [1.0], options: {penalty: l1, threshold: 0.01, proximal: true}}
  scalp l2 uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.001, 0.003, 0.0003], rates: [1.0], options: {penalty: l2, threshold: 0.01}}
data: {name: fashion-mnist, train_size: 10000, validation: 0.05, batch_size: 64}
