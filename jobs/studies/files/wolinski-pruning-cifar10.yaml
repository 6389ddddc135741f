# Source: Wolinski 2020
# Table: table 3.1, figure 3.4
# Data: CIFAR-10
# Cost: 500 GPU-hours, estimated as 210 million steps of 8 ms on an A100, if runs stop after about 1,000 epochs
#
# Penalties prune VGG19, each at five strengths. `paper` draws the figure as size.pdf. A published value is that of a
# method's most accurate strength, so the table is `paper --rows variant`.
# A table without that option repeats the published value beside every strength.
# The source leaves open: the rates without scaling, and all strengths but the three of table 3.2; the batch size (32,
# as in its chapter 2); the validation set (8,000 images) and the threshold (0.001), both as in its chapter 4;
# augmentation (crops and flips); momentum (none); how networks without scaling start (as in torch); BN-Lasso's scaling
# (uniform); whether ScaLP's group Lasso has the factor of section 3.5.3 (yes, as its strengths need it).
# Differences from the source: validation chooses the strength. At rate 1, a penalty takes unused weights to zero in
# about 1 / strength steps, and a plateau of 50 epochs could end pruning before that. So `patience_from_epoch` waits
# that long, except at 1.38e-7, where the source mostly pruned nothing. With larger batches, raise it and `epochs`.
# The scaling `inverse` falls as 1 / k, as in section 3.4.3. Equation 3.9 says that of its square.
run_dir: runs/wolinski-pruning-cifar10
epochs: 10000   # a limit; the stopping rule ends a run
answer: best
monitor: valid_accuracy
data: {name: cifar10, validation: 0.16, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: vgg19, dropout: 0}
optimizer: {name: sgd, lr: 1, momentum: 0, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
pruning: {name: scalp, init_std: 1, threshold: 0.001, proximal: false, patience: 50}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 3
  tuning: {keep_models: false}
  published: wolinski-pruning-cifar10.csv
  variants:
    Baseline:   # weight decay until fine-tuning; no unit is removed
      model.initialisation: torch
      pruning: {name: norm, penalty: l2, factors: usual, threshold: 0, proximal: false, patience: 50}
      tune: {pruning.strength: [1.0e-5, 1.0e-4, 1.0e-3], optimizer.lr: [0.01, 0.1, 1]}
    BN-Lasso:
      pruning: {name: bn_lasso, scaling: uniform, threshold: 0.001, proximal: false, patience: 50}
      zip:
        pruning.strength: [3.0e-4, 1.0e-4, 3.0e-5, 1.0e-5, 3.0e-6]
        pruning.patience_from_epoch: [3, 8, 26, 80, 260]
    Lasso:
      model.initialisation: torch
      pruning: {name: norm, penalty: l1, factors: usual, threshold: 0.001, proximal: false, patience: 50}
      grid: {pruning.strength: [1.0e-4, 3.0e-5, 1.0e-5, 3.0e-6, 1.0e-6]}
      tune: {optimizer.lr: [0.01, 0.1, 1]}
    Group Lasso:
      model.initialisation: torch
      pruning: {name: norm, penalty: group_lasso, factors: usual, threshold: 0.001, proximal: false, patience: 50}
      grid: {pruning.strength: [1.0e-4, 3.0e-5, 1.0e-5, 3.0e-6, 1.0e-6]}
      tune: {optimizer.lr: [0.01, 0.1, 1]}
    ScaLP L2 sqrt_log:
      pruning: {penalty: l2, scaling: sqrt_log}
      zip: &strengths
        pruning.strength: [1.38e-5, 4.36e-6, 1.38e-6, 4.36e-7, 1.38e-7]
        pruning.patience_from_epoch: [56, 175, 560, 1750, 1]
    ScaLP L2 inverse:
      pruning: {penalty: l2, scaling: inverse}
      zip: *strengths
    ScaLP group Lasso uniform:
      pruning: {penalty: group_lasso, group_factor: true, scaling: uniform}
      zip: *strengths
    ScaLP group Lasso sqrt_log:
      pruning: {penalty: group_lasso, group_factor: true, scaling: sqrt_log}
      zip: *strengths
    ScaLP group Lasso inverse:
      pruning: {penalty: group_lasso, group_factor: true, scaling: inverse}
      zip: *strengths
    # Mine:   # your method, as one more row
    #   model.initialisation: torch   # as in the other rows without scaled layers
    #   pruning: {name: "mine:Pruner", stopping_rule: {patience: 50}}
    #   grid: {pruning.strength: [1.0e-4, 3.0e-5, 1.0e-5, 3.0e-6, 1.0e-6]}
    #   tune: {optimizer.lr: [0.01, 0.1, 1]}
