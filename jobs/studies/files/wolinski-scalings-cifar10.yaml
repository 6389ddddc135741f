# Source: Wolinski 2020
# Table: table 3.2
# Data: CIFAR-10
# Cost: 80 GPU-hours, estimated as 35 million steps of 8 ms on an A100, if runs stop after about 1,000 epochs
#
# ScaLP with the group Lasso prunes VGG19, at three strengths and with three scalings.
# `paper --rows pruning.strength --columns variant` arranges the table as the source does.
# The source leaves open: the batch size (32, as in its chapter 2); the validation set (8,000 images) and the threshold
# (0.001), both as in its chapter 4; augmentation (crops and flips); momentum (none); whether ScaLP's group Lasso has
# the factor of section 3.5.3 (yes; without it, these strengths are 68 times too weak for the wide layers).
# Differences from the source: `patience_from_epoch`. The penalty takes unused weights to zero in 1 / strength steps,
# which are 55, 552 and 5,523 epochs, and a plateau of 50 epochs could end pruning before its first cut. So the two
# strengths at which the source pruned every network wait that long. The weakest has the published rule alone.
# With larger batches, multiply `patience_from_epoch` and `epochs` by the same factor.
# The scaling `inverse` falls as 1 / k, as in section 3.4.3. Equation 3.9 says that of its square.
run_dir: runs/wolinski-scalings-cifar10
epochs: 10000   # a limit; the stopping rule ends a run
answer: best
monitor: valid_accuracy
data: {name: cifar10, validation: 0.16, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: vgg19, dropout: 0}
optimizer: {name: sgd, lr: 1, momentum: 0, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
pruning:
  {name: scalp, penalty: group_lasso, group_factor: true, init_std: 1, threshold: 0.001, proximal: false, patience: 50}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 3
  published: wolinski-scalings-cifar10.csv
  zip:
    pruning.strength: &strengths [1.38e-5, 1.38e-6, 1.38e-7]
    pruning.patience_from_epoch: &waits [56, 560, 1]
  variants:
    uniform: {pruning.scaling: uniform}
    sqrt_log: {pruning.scaling: sqrt_log}
    inverse: {pruning.scaling: inverse}
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner", stopping_rule: {patience: 50}}   # its class gets both keys of the zip
    #   zip: {pruning.strength: *strengths, pruning.stopping_rule.patience_from_epoch: *waits}
    #   tune: {optimizer.lr: [0.01, 0.1, 1]}
