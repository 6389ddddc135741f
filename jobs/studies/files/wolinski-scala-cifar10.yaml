# Source: Wolinski 2020
# Table: figure 3.3
# Data: CIFAR-10
# Cost: 40 GPU-hours, estimated as 76 million steps of 2 ms on an A100, if runs stop after about 200 epochs
#
# MLPs [1024, N, 10] train with ScaLa at rate 1, or without it at five rates. The figure is
# `paper --against model.widths --columns model.activation --score valid_accuracy,best_epoch --with-failed --width 17`.
# The source prints no numbers. With ScaLa, neither the accuracy nor the epochs depended on N. Without it, only the rate
# 1e-5 (linear) or 1e-4 (ReLU) suited every N, but the best rate for each N was slightly ahead in linear networks.
# The source leaves open: whether 1024 counts inputs or units (units: it lists layers by their outputs elsewhere, and
# has a ReLU after two layers here); the widths between 300 and 100,000; the batch size (32, as in its chapter 2); the
# validation set (8,000 images, as in its chapter 4); how plain networks start (as in torch); momentum, BatchNorm and
# augmentation (none); whether the squared scalings before a ReLU sum to 1 (equation 3.9) or 2 (equation 3.4, as here).
# The source's caption speaks of one hidden layer. For that reading, remove 1024 from each of the `model.widths`.
# The scaling `inverse` falls as 1 / k, as in section 3.4.3. Equation 3.9 says that of its square.
run_dir: runs/wolinski-scala-cifar10
epochs: 1000
answer: best
monitor: valid_accuracy
early_stopping: {patience: 50}
data: {name: cifar10, validation: 0.16, batch_size: 32, normalize: channel, augment: {pad: 0, flip: false}}
model: {name: mlp, batch_norm: false, dropout: 0}
optimizer: {name: sgd, lr: 1, momentum: 0, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 480}   # a site preset comes first
  seeds: 3
  grid:
    model.activation: [identity, relu]
    model.widths: [[1024, 300], [1024, 1000], [1024, 3000], [1024, 10000], [1024, 30000], [1024, 100000]]
  variants:
    ScaLa uniform: {pruning: {name: scala, scaling: uniform, batch_norm: false, init_std: 1}}
    ScaLa sqrt_log: {pruning: {name: scala, scaling: sqrt_log, batch_norm: false, init_std: 1}}
    ScaLa inverse: {pruning: {name: scala, scaling: inverse, batch_norm: false, init_std: 1}}
    SGD:
      model.initialisation: torch
      grid: {optimizer.lr: [1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1]}
    # Mine:   # your method, as one more row
    #   model.initialisation: torch   # as for SGD
    #   optimizer: {name: "mine:Optimizer"}
    #   grid: {optimizer.lr: [1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1]}
