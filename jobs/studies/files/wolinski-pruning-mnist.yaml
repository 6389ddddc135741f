# Source: Wolinski 2020
# Table: table 3.1, figure 3.5
# Data: MNIST
# Cost: 10 GPU-hours, estimated as 19 million steps of 2 ms on an A100, if runs stop after about 700 epochs
#
# Penalties prune an MLP with two hidden layers of 1,000 units, each at four strengths. `paper` draws the figure as
# size.pdf. A published value is that of a method's most accurate strength, so the table is `paper --rows variant`.
# The source leaves open: all strengths, and the rates without scaling; the batch size (256); the validation set (6,000
# images); the threshold (0.001, as in its chapter 4); momentum (none); whether networks without scaling have BatchNorm
# (yes), and how they start (He); whether BN-Lasso has scaled layers (both run); whether ScaLP's group Lasso has the
# factor of section 3.5.3 (yes).
# Differences from the source: validation chooses the strength. The uniform scaling makes its first cuts only after
# about 1 / strength steps, so `patience_from_epoch` keeps a plateau from ending pruning before them.
run_dir: runs/wolinski-pruning-mnist
epochs: 5000   # a limit; the stopping rule ends a run
answer: best   # by the validation accuracy
data: {name: mnist, validation: 0.1, batch_size: 256, normalize: channel}
model: {name: mlp, widths: [1000, 1000], batch_norm: true, dropout: 0, initialisation: he}
optimizer: {name: sgd, lr: 1, momentum: 0, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
pruning: {name: scalp, init_std: 1, threshold: 0.001, proximal: false, patience: 50}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  published: wolinski-pruning-mnist.csv
  variants:
    Baseline:   # weight decay until fine-tuning; no unit is removed
      pruning: {name: norm, penalty: l2, factors: usual, threshold: 0, proximal: false, patience: 50}
      tune: {pruning.strength: [1.0e-5, 1.0e-4, 1.0e-3], optimizer.lr: [0.01, 0.1, 1]}
    BN-Lasso:
      pruning: {name: bn_lasso, scaling: uniform, threshold: 0.001, proximal: false, patience: 50}
      grid: {pruning.strength: [1.0e-3, 3.0e-4, 1.0e-4, 3.0e-5]}
    BN-Lasso unscaled:
      pruning: {name: bn_lasso, scaling: null, threshold: 0.001, proximal: false, patience: 50}
      grid: {pruning.strength: [1.0e-3, 3.0e-4, 1.0e-4, 3.0e-5]}
    Lasso:
      pruning: {name: norm, penalty: l1, factors: usual, threshold: 0.001, proximal: false, patience: 50}
      grid: {pruning.strength: [1.0e-3, 1.0e-4, 1.0e-5, 1.0e-6]}
      tune: {optimizer.lr: [0.01, 0.1, 1]}
    Group Lasso:
      pruning: {name: norm, penalty: group_lasso, factors: usual, threshold: 0.001, proximal: false, patience: 50}
      grid: {pruning.strength: [1.0e-3, 1.0e-4, 1.0e-5, 1.0e-6]}
      tune: {optimizer.lr: [0.01, 0.1, 1]}
    ScaLP L2 sqrt_log:
      pruning: {penalty: l2, scaling: sqrt_log}
      grid: &strengths {pruning.strength: [1.0e-4, 5.0e-5, 2.5e-5, 1.25e-5]}
    ScaLP L2 inverse:
      pruning: {penalty: l2, scaling: inverse}
      grid: *strengths
    ScaLP group Lasso uniform:
      pruning: {penalty: group_lasso, group_factor: true, scaling: uniform}
      zip: {<<: *strengths, pruning.patience_from_epoch: [48, 96, 191, 381]}
    ScaLP group Lasso sqrt_log:
      pruning: {penalty: group_lasso, group_factor: true, scaling: sqrt_log}
      grid: *strengths
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner", stopping_rule: {patience: 50}}
    #   grid: {pruning.strength: [1.0e-3, 1.0e-4, 1.0e-5, 1.0e-6]}
    #   tune: {optimizer.lr: [0.01, 0.1, 1]}
