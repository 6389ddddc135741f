# Source: Wolinski 2020
# Table: figure 2.3 (right), figure 2.6
# Data: CIFAR-10
# Cost: 140 GPU-hours, estimated as 5.1 million steps of 100 ms on an A100
#
# GoogLeNet trains at several widths, with ever wider intervals for Alrao and with single rates for SGD. The source
# prints no numbers. It finds that wider networks are less sensitive, and that [1e-12, 1e4] works at the width 8.
# `paper --columns model.width --score test_loss` makes both figures as one table.
# The source leaves open: in its text, all other widths and intervals, and SGD's rates;
# momentum and weight decay (none) and the initial weights (torch's), as in the authors' code.
run_dir: runs/wolinski-alrao-widths
epochs: 15
answer: last
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: googlenet, initialisation: torch, dropout: 0}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 16, timeout_min: 240}   # a site preset comes first
  seeds: 3
  grid: {model.width: [0.125, 0.25, 0.5, 1, 2, 4, 8]}
  variants:
    SGD:
      optimizer: {name: sgd, momentum: 0, weight_decay: 0, clip_norm: null}
      grid: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
    Alrao:
      optimizer:
        {name: alrao, heads: 10, theta: 0.999, per: batch, momentum: 0,
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
      zip:
        optimizer.lr_min: [1e-2, 1e-3, 1e-5, 1e-7, 1e-9, 1e-12]
        optimizer.lr_max: [1e-1, 1e0, 1e1, 1e2, 1e3, 1e4]
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
    #   grid: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
