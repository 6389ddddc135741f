# Source: Wolinski 2020
# Table: table 4.2, figure 4.1
# Data: CIFAR-10
# Cost: 1,200 GPU-hours, estimated as 700 million steps of 6 ms on an A100, if runs stop after about 700 epochs
#
# Four penalties prune two networks, with the usual factors for the layers or with those that follow from a prior.
# "Theoretical" has the latter, and the strength 1 / n for n = 42,000 images. A published value is that of a variant's
# best strength, so the table is `paper --rows variant --columns model`. One penalty's part of the figure is
# `paper --against pruning.strength --columns model --score test_accuracy,parameters --only pruning.penalty=l2`.
# A table without `--rows variant` repeats that published value beside every strength.
# The source leaves open: the optimizer (SGD with momentum 0.9); the batch size (32, as in its chapter 2); augmentation
# (crops and flips); the initial weights (as in torch); padding in the CVNN (none).
# Differences from the source: validation chooses the rate and the strength, and each chosen rate has three fresh seeds.
run_dir: runs/wolinski-penalties-cifar10
epochs: 5000   # a limit; the stopping rule ends a run
answer: best
monitor: valid_accuracy
data: {name: cifar10, validation: 0.16, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
optimizer: {name: sgd, lr: 0.01, momentum: 0.9, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
pruning: {name: norm, threshold: 0.001, proximal: false, patience: 50}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 3
  tuning: {keep_models: false}
  published: wolinski-penalties-cifar10.csv
  grid:
    model.name: [cvnn, vgg19]
    model.initialisation: [torch]
  variants:
    L2 usual:
      pruning: {penalty: l2, factors: usual}
      grid: &usual {pruning.strength: [1.0e-6, 3.16e-6, 1.0e-5, 3.16e-5, 1.0e-4, 3.16e-4, 1.0e-3, 3.16e-3]}
      tune: &rates {optimizer.lr: [0.0001, 0.001, 0.01]}
    L2 Bayesian:   # from 10^-2.5 / n to 10^0.5 / n
      pruning: {penalty: l2, factors: bayesian}
      grid: &bayesian {pruning.strength: [7.53e-8, 2.38e-7, 7.53e-7, 2.38e-6, 7.53e-6, 2.38e-5, 7.53e-5]}
      tune: *rates
    L2 theoretical:
      pruning: {penalty: l2, factors: bayesian, strength: null}
      tune: *rates
    L1 usual:
      pruning: {penalty: l1, factors: usual}
      grid: *usual
      tune: *rates
    L1 Bayesian:
      pruning: {penalty: l1, factors: bayesian}
      grid: *bayesian
      tune: *rates
    L1 theoretical:
      pruning: {penalty: l1, factors: bayesian, strength: null}
      tune: *rates
    Group Lasso usual:
      pruning: {penalty: group_lasso, factors: usual}
      grid: *usual
      tune: *rates
    Group Lasso Bayesian:
      pruning: {penalty: group_lasso, factors: bayesian}
      grid: *bayesian
      tune: *rates
    Group Lasso theoretical:
      pruning: {penalty: group_lasso, factors: bayesian, strength: null}
      tune: *rates
    Reversed group Lasso usual:
      pruning: {penalty: reversed_group_lasso, factors: usual}
      grid: *usual
      tune: *rates
    Reversed group Lasso Bayesian:
      pruning: {penalty: reversed_group_lasso, factors: bayesian}
      grid: *bayesian
      tune: *rates
    Reversed group Lasso theoretical:
      pruning: {penalty: reversed_group_lasso, factors: bayesian, strength: null}
      tune: *rates
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner", stopping_rule: {patience: 50}}
    #   grid: *usual
    #   tune: *rates
