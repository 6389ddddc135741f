# Source: Wolinski 2020
# Table: figure 2.7
# Data: CIFAR-10
# Cost: 4 GPU-hours, estimated as 0.75 million steps of 20 ms on an A100
#
# Do the copies of the output layer matter? The source prints no scores. It finds the same curves if Alrao keeps only
# its best head after one epoch, and if Adam gets ten heads: `paper --curve test_loss`, or `train_loss`.
# One head has nearly all weight after about 4,000 samples: `analysis.load(FOLDER).alrao` has the heads' weights.
# The source leaves open: the number of epochs (50);
# momentum and weight decay (none) and the initial weights (torch's), as in the authors' code.
run_dir: runs/wolinski-alrao-heads
epochs: 50
answer: last
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: googlenet, initialisation: torch, dropout: 0}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  variants:
    Alrao:
      optimizer:
        {name: alrao, lr_min: 1.0e-5, lr_max: 10, heads: 10, theta: 0.999, per: batch, momentum: 0,
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false, posterior_every: 5}
    Alrao with its best head:
      optimizer:
        {name: alrao, lr_min: 1.0e-5, lr_max: 10, heads: 10, theta: 0.999, per: batch, momentum: 0,
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false, drop_heads_after: 1}
    Adam:
      optimizer: {name: adam, lr: 0.001, betas: [0.9, 0.999], weight_decay: 0, clip_norm: null}
    Adam with ten heads:
      optimizer:
        {name: alrao-adam, lr_min: 0.001, lr_max: 0.001, heads: 10, theta: 0.999, per: batch, betas: [0.9, 0.999],
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
