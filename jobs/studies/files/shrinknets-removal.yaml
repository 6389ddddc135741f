# Source: ShrinkNets draft
# Table: figure 2
# Data: scm1d, oes97
# Cost: 4 GPU-hours, estimated as 7.2 million steps of 2 ms on an A100
#
# Linear regressions lose their input columns during training, the sooner the smaller gamma is. The cost of a run is the
# sum of its columns over the epochs. The figure is `paper --against pruning.gamma --score test_loss,unit_epochs`.
# The source prints no numbers, and draws no conclusion. The study shrinknets-regressions says how to get the data.
# The source leaves open: the values of gamma; the optimizer, the batch size and the length of training; the penalty on
# the weights; the split; the scale of inputs and targets (standardized); whether the error is summed over the targets
# or averaged (averaged); whether its loss is that of the training or the test set.
# Differences from the source: an epoch is 200 steps on both data sets.
run_dir: runs/shrinknets-removal
steps: 20000
evaluation: {every_steps: 200}
answer: last
monitor: valid_loss
data:
  name: tabular
  root: data/scm1d.npz
  task: regression
  standardize_targets: true
  validation: 0.2
  test: 0.2
  batch_size: 64
model: {name: "structlearn.shrinknets:ColumnRegression"}
optimizer: {name: adam, lr: 0.01, weight_decay: 0, clip_norm: null}
schedule: {name: cosine}
pruning:   # a patience of 100 evaluations never ends a run
  {name: shrinknets, init: normal, strength: 0.1, weight_strength: 0.001, power: 2, fine_tuning: false, patience: 100}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 30}   # a site preset comes first
  seeds: 30
  grid: {data.root: [data/scm1d.npz, data/oes97.npz]}
  variants:
    Removal:
      pruning.rule: sign_variance
      grid: {pruning.gamma: [0, 0.5, 0.9, 0.99, 0.999]}
    No removal:   # only a switch of exactly zero goes off
      pruning: {rule: threshold, threshold: 1.0e-30}
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner"}
