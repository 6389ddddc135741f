# Source: Blot 2018
# Table: table 5.2
# Data: SVHN
# Cost: 70 GPU-hours, estimated as 11.7 million steps of 22 ms on an A100
#
# REVE on three networks with weight decay. `paper --columns model` makes the table.
# The source leaves open: the rates and their decay (those of section 4.4.1.1, after each epoch; but 0.01 for this
# AlexNet, which stayed at chance on CIFAR-10 with 0.1); the epochs (until the rate is a hundredth of the first); the
# validation set (a tenth, never trained on); the initial weights (Glorot's, as in TensorFlow); the tested epoch (the
# last); whether biases and norms decay (no); the grid (a decade around Blot's typical values); the scaling of pixels
# (as for CIFAR).
# Blot says that this ResNet (depth 28, k = 10) differs from that of his chapter 4 (N = 4, k = 10), but not how. Four
# blocks in each group make a depth of 28, so blot-shade-cifar10 has the same network.
# WARNING: on CIFAR-10, the ResNet stalls at the rate 0.7. The comments of blot-shade-cifar10 say why, and what to do.
run_dir: runs/blot-reve-svhn
answer: last
data:
  name: svhn
  validation: 0.1
  batch_size: 128
  normalize: channel
  augment: {pad: 4, flip: false}
optimizer: {name: sgd, momentum: 0.9, nesterov: false, weight_decay: 0.001, decay: weights, clip_norm: null}
schedule: {name: exponential, interval: epoch}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 3
  tuning: {keep_models: false}
  published: blot-reve-svhn.csv
  zip:
    model:
      - {name: alexnet, kernel: 5, pool: 2, hidden: [1000], initialisation: glorot}
      - {name: small_inception, initialisation: glorot}
      - {name: wideresnet28_10, initialisation: glorot}
    optimizer.lr: [0.01, 0.8, 0.7]
    schedule.factor: [0.99, 0.98, 0.97]
    epochs: [460, 230, 150]
  variants:
    Baseline: {}
    REVE on Y:
      regularizers: [{name: reve, "on": "y", modes: 2, samples: 12}]
      tune: &search
        regularizers.0.strength: [1.0e-5, 1.0e-4, 0.001]
        regularizers.0.variance: [0.001, 0.01, 0.1]
    REVE:
      regularizers: [{name: reve, "on": z, modes: 2, samples: 12, refresh: 1}]
      tune: *search
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {regularizers.0.strength: [1.0e-5, 1.0e-4, 0.001]}
