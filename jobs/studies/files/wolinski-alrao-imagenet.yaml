# Source: Wolinski 2020
# Table: table 2.1, figure 2.2
# Data: ImageNet
# Cost: 1,100 GPU-hours, estimated as 80 million steps of 50 ms on an A100, if runs stop after about 100 epochs
#
# Alrao against tuned SGD and default Adam, with one run each. `paper --columns model --with-failed --curve test_loss`
# makes the table and the curves; without `--with-failed`, a run that stays at chance is left out.
# `report --only stage=tuning` has SGD's curves at all rates.
# Our copy of the source has lost the accuracies of the wide ResNet-50.
# The source leaves open: momentum and weight decay (none); the images' size (224); the number of GPUs (four, each with
# its own BatchNorm statistics).
# Differences from the source: crops are torchvision's random resized ones, where section 2.9.3 describes only shifts
# of up to four pixels. The test set has 50,000 images, where the source says 60,000. He initialization goes by fan-in,
# and that of torchvision's ResNet by fan-out. AlexNet's two dropouts each stand one layer later than torchvision's.
# SGD's trials end after 100 epochs at the latest, because the lowest rates would probably improve for all 1,000. That
# can hide a rate which wins late. The chosen rate then trains under the same rule as the other rows.
run_dir: runs/wolinski-alrao-imagenet
epochs: 1000   # a limit; early stopping ends a run
early_stopping: {patience: 20, min_delta: 0}
monitor: valid_loss
answer: best
data:
  name: imagenet
  root: data/imagenet   # or the file from `structlearn data pack`
  validation: 0.0468    # 60,000 images
  size: 224
  centre: 0.875
  normalize: imagenet
  augment: {crop: 0.08, flip: true}
schedule: {name: constant}
exchange: {name: sync}
resources: {ranks: 4, gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 8, mem_gb: 64, timeout_min: 240}   # a site preset comes first
  seeds: 1
  tuning: {keep_models: false, proxy: {epochs: 100}}   # `--epochs` does not change this
  published: wolinski-alrao-imagenet.csv
  zip:
    model.name: [alexnet, densenet121, resnet50, resnet50]
    model.width: [1, 1, 1, 3]
    model.initialisation: [torch, he, he, he]
    model.dropout: [0.5, 0, 0, 0]
    data.batch_size: [64, 32, 64, 64]   # of one rank, so 256 or 128 images a step
  exclude: [{variant: SGD, model.width: 3}]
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
