# Source: Wolinski 2020
# Table: figure 2.5
# Data: CIFAR-10
# Cost: 25 GPU-hours, estimated as 4.5 million steps of 20 ms on an A100, if runs stop after about 100 epochs
#
# SGD trains a random fraction p of GoogLeNet's units; `frozen` is 1 - p. The source prints no numbers. It finds that
# the loss stays close to that of full training. `paper --against frozen --score test_loss` draws the figure.
# The source leaves open: the fractions; the rate (0.1) and the stopping rule, both from table 2.1; the number of runs
# (three); whether the output layer always trains (yes);
# momentum and weight decay (none) and the initial weights (torch's), as in the authors' code.
run_dir: runs/wolinski-alrao-frozen
epochs: 1000   # a limit; early stopping ends a run
early_stopping: {patience: 20, min_delta: 0}
monitor: valid_loss
answer: best
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: googlenet, initialisation: torch, dropout: 0}
optimizer:   # Alrao with one rate and one head is plain SGD
  {name: alrao, lr_min: 0.1, lr_max: 0.1, heads: 1, momentum: 0,
   weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  variants:
    SGD:
      grid: {optimizer.frozen: [0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 0.99]}
    # Mine:   # your method, as one more row
    #   extends: SGD   # for its fractions
    #   regularizers: [{name: "mine:Regularizer"}]
