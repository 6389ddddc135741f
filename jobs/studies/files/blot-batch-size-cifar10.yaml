# Source: Blot 2018
# Table: figure 2.1
# Data: CIFAR-10
# Cost: 0.2 GPU-hours, estimated as 0.36 million steps of 2 ms on an A100
#
# One worker trains with three batch sizes. The source prints no numbers; it finds that at equal steps, the training
# loss falls fastest with 1,024 images. Draw the figure with `paper --curve train_loss`.
# The source leaves open: the widths of its CNN of "200K" parameters (ours has 211,818); the number of steps and seeds;
# momentum (none); the scaling of inputs (by channel); the validation set (a tenth); the initialization (that of torch,
# which is that of Torch7; He initialization is unstable at this rate).
# It gives no network, rate or augmentation for this figure, so these are from its section 2.5.
run_dir: runs/blot-batch-size-cifar10
steps: 40000   # of each rank
evaluation: {every_steps: 500}
answer: last
data: {name: cifar10, validation: 0.1, batch_size: 16, normalize: channel, augment: {crop: 28, pad: 0, flip: true}}
model: {name: cnn, channels: [32, 32, 64], hidden: [128], activation: relu, dropout: 0, initialisation: torch}
optimizer: {name: sgd, lr: 0.1, momentum: 0, weight_decay: 1.0e-4, decay: all, clip_norm: null}
schedule: {name: constant}
resources: {ranks: 1, gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 120}   # a site preset comes first
  seeds: 3
  variants:
    Batch 16: {data.batch_size: 16}
    Batch 128: {data.batch_size: 128}
    Batch 1024: {data.batch_size: 1024}
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
    #   grid: {data.batch_size: [16, 128, 1024]}
