# Source: Wolinski 2020
# Table: figure 2.4
# Data: CIFAR-10
# Cost: 1 GPU-hour, estimated as 0.38 million steps of 8 ms on an A100, if runs stop after about 100 epochs
#
# VGG16 trains with Alrao, and `paper` compares its accuracy before pruning. Then `structlearn ablate RUN`, with the
# folder of one run, prunes each layer by learning rate (algorithm 2) and draws the figure. The source finds that few
# units can be set to zero or to noise, but that many can return to their initial values.
# The source leaves open: the training (as for table 2.1); the images that judge the pruning (those for validation);
# momentum and weight decay (none) and the initial weights (torch's), as in the authors' code.
run_dir: runs/wolinski-alrao-pruning
epochs: 1000   # a limit; early stopping ends a run
early_stopping: {patience: 20, min_delta: 0}
monitor: valid_loss
answer: best
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: vgg16, initialisation: torch, dropout: 0}
optimizer:
  {name: alrao, lr_min: 1.0e-5, lr_max: 10, heads: 10, theta: 0.999, per: batch, momentum: 0,
   weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  published: wolinski-alrao-pruning.csv
  variants:
    Alrao: {}
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
