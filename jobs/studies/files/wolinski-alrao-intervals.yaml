# Source: Wolinski 2020
# Table: figure 2.3 (left)
# Data: CIFAR-10
# Cost: 50 GPU-hours, estimated as 8.6 million steps of 20 ms on an A100
#
# GoogLeNet trains with every interval of rates between 1e-9 and 1e7. The source prints no numbers. It finds that an
# interval works if it contains one good rate, that SGD's highest good rate is 1, and that very high rates diverge.
# `paper --rows lr_min --columns lr_max --score test_loss` makes its triangle as a table.
# The source leaves open: the grid's spacing (a decade); whether the loss is that of training or of the test;
# momentum and weight decay (none) and the initial weights (torch's), as in the authors' code.
run_dir: runs/wolinski-alrao-intervals
epochs: 15
answer: last
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: googlenet, initialisation: torch, dropout: 0}
optimizer:
  {name: alrao, momentum: 0,
   weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  variants:
    SGD:   # Alrao with one rate and one head is plain SGD. In this form, it stands on the table's diagonal.
      optimizer: {heads: 1}
      zip:
        optimizer.lr_min: [
          1e-9, 1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
        ]
        optimizer.lr_max: [
          1e-9, 1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
        ]
    Alrao:
      optimizer: {heads: 10, theta: 0.999, per: batch}
      zip:
        optimizer.lr_min: [
          1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9, 1e-9,
          1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8, 1e-8,
          1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7, 1e-7,
          1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6, 1e-6,
          1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5, 1e-5,
          1e-4, 1e-4, 1e-4, 1e-4, 1e-4, 1e-4, 1e-4, 1e-4, 1e-4, 1e-4, 1e-4,
          1e-3, 1e-3, 1e-3, 1e-3, 1e-3, 1e-3, 1e-3, 1e-3, 1e-3, 1e-3,
          1e-2, 1e-2, 1e-2, 1e-2, 1e-2, 1e-2, 1e-2, 1e-2, 1e-2,
          1e-1, 1e-1, 1e-1, 1e-1, 1e-1, 1e-1, 1e-1, 1e-1,
          1e0, 1e0, 1e0, 1e0, 1e0, 1e0, 1e0,
          1e1, 1e1, 1e1, 1e1, 1e1, 1e1,
          1e2, 1e2, 1e2, 1e2, 1e2,
          1e3, 1e3, 1e3, 1e3,
          1e4, 1e4, 1e4,
          1e5, 1e5,
          1e6,
        ]
        optimizer.lr_max: [
          1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-4, 1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-3, 1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-2, 1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e-1, 1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e2, 1e3, 1e4, 1e5, 1e6, 1e7,
          1e3, 1e4, 1e5, 1e6, 1e7,
          1e4, 1e5, 1e6, 1e7,
          1e5, 1e6, 1e7,
          1e6, 1e7,
          1e7,
        ]
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
    #   grid: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
