# Source: Wolinski 2020
# Table: table 2.1
# Data: CIFAR-10
# Cost: 400 GPU-hours, estimated as 57 million steps of 25 ms on an A100, if runs stop after about 150 epochs
#
# Alrao against tuned SGD and default Adam, on three networks at their usual width and at three times that.
# `paper --columns model` makes the table. Our copy of the source has lost most of its cells. Those at the usual width
# are from docs/index.md of https://github.com/leonardblier/alrao. That page has the same accuracies for Adam as the
# thesis, but another experiment with Alrao on the Penn Treebank, so it is cited by itself. It lacks the wide
# networks, so SGD and Alrao have no published accuracy on the wide MobileNet and VGG19 here.
# The source leaves open: how SGD's rate is chosen (by the validation loss of three seeds);
# momentum and weight decay (none) and the initial weights (torch's), as in the authors' code.
# Differences from the source: each seed draws its own 10,000 validation images.
run_dir: runs/wolinski-alrao-cifar10
epochs: 1000   # a limit; early stopping ends a run
early_stopping: {patience: 20, min_delta: 0}
monitor: valid_loss
answer: best
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 10
  tuning: {keep_models: false, seeds: 3}
  published: wolinski-alrao-cifar10.csv
  grid:
    model:
      - {name: mobilenet_v2, width: 1, initialisation: torch, dropout: 0}
      - {name: mobilenet_v2, width: 3, initialisation: torch, dropout: 0}
      - {name: googlenet, width: 1, initialisation: torch, dropout: 0}
      - {name: googlenet, width: 3, initialisation: torch, dropout: 0}
      - {name: vgg19, width: 1, initialisation: torch, dropout: 0}
      - {name: vgg19, width: 3, initialisation: torch, dropout: 0}
  variants:
    SGD:
      optimizer: {name: sgd, momentum: 0, weight_decay: 0, clip_norm: null}
      tune: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
    Adam:
      optimizer: {name: adam, lr: 0.001, betas: [0.9, 0.999], weight_decay: 0, clip_norm: null}
    Alrao:
      optimizer:
        {name: alrao, lr_min: 1.0e-5, lr_max: 10, heads: 10, theta: 0.999, per: batch, momentum: 0,
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
    #   tune: {optimizer.lr: [1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1, 10]}
