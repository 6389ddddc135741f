# Source: Blot 2018
# Table: table 4.2
# Data: CIFAR-10
# Cost: 20 GPU-hours, estimated as 6 million steps of 13 ms on an A100
#
# Each run trains a network, makes the activations of one layer binary, and fine-tunes the layers after it. Until then,
# it repeats the baseline with the same seed. `paper --columns model` makes the table.
# The source leaves open: the training (as in blot-shade-cifar10, without a regularizer); the fine-tuning (50 more
# epochs of the same schedule); whether a unit's mean positive part includes its zeros (yes); how layers are numbered
# (for Inception's 21 and 10, we take both branches of the modules 10 and 5).
# Differences from the source: the rate decays after each epoch, not each batch. The ResNet that Blot describes has 25
# ReLUs, so for his layers 56 and 25 we take the 25th and the 11th.
# The ResNet (N = 4, k = 10) is read as depth 28. Section 5.4 gives that depth to a ResNet which it calls different.
# WARNING: on CIFAR-10, the ResNet stalls at the rate 0.7. The comments of blot-shade-cifar10 say why, and what to do.
run_dir: runs/blot-binary-cifar10
answer: last
data:
  name: cifar10
  validation: 0.1
  batch_size: 128
  normalize: {mean: 0.5, std: 1}
  augment: {crop: 28, pad: 0, flip: true}
optimizer: {name: sgd, momentum: 0.9, nesterov: false, weight_decay: 0, decay: weights, clip_norm: null}
schedule: {name: exponential, interval: epoch}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 3
  published: blot-binary-cifar10.csv
  zip:
    model:
      - {name: mlp, widths: [512, 512, 512], initialisation: glorot}
      - {name: alexnet, kernel: 3, pool: 3, hidden: [1000], initialisation: glorot}
      - {name: small_inception, initialisation: glorot}
      - {name: wideresnet28_10, initialisation: glorot}
    optimizer.lr: [0.1, 0.1, 0.8, 0.7]
    schedule.factor: [0.99, 0.99, 0.98, 0.97]
    epochs: [460, 460, 230, 150]
  variants:
    Baseline: {}
    Last layer:
      zip: &fine_tuned   # it shares a key with the sweep's zip, so the two go row by row
        epochs: [510, 510, 280, 200]
        model.binarize_after: [460, 460, 230, 150]
        model.binarize: [features.6, features.11, features.10, features.14]
    Middle layer:
      zip:
        <<: *fine_tuned
        model.binarize: [features.4, features.4, features.5, features.6.before]
    First layer:
      zip:
        <<: *fine_tuned
        model.binarize: [features.2, features.1, features.0, features.1.before]
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]   # beside Baseline; a binary layer takes no regularizer
