# Source: Wolinski 2020
# Table: figure 2.9
# Data: CIFAR-10
# Cost: 35 GPU-hours, estimated as 6.9 million steps of 19 ms on an A100
#
# Alrao-Adam against Adam at several rates. The source prints no scores. Alrao-Adam fits the training set, but its test
# loss diverges or is unstable on GoogLeNet and MobileNet, and one of ten VGG19 runs oscillates.
# `paper --columns model --with-failed --curve test_loss` draws the figure, and so does `train_loss`.
# The source leaves open: Adam's rates (the decades of the interval); the number of epochs (50), weight decay (none)
# and the initial weights (torch's), as in the authors' code.
run_dir: runs/wolinski-alrao-adam
epochs: 50
answer: last
data: {name: cifar10, validation: 0.2, batch_size: 32, normalize: channel, augment: {pad: 4, flip: true}}
model: &googlenet {name: googlenet, initialisation: torch, dropout: 0}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 10
  variants:
    Adam:
      optimizer: {name: adam, betas: [0.9, 0.999], weight_decay: 0, clip_norm: null}
      grid: {optimizer.lr: [1.0e-6, 1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1]}
    Alrao-Adam:
      optimizer:
        {name: alrao-adam, lr_min: 1.0e-6, heads: 10, theta: 0.999, per: batch, betas: [0.9, 0.999],
         weight_decay: 0, clip_norm: null, clip_units: null, rescue: false}
      zip:
        optimizer.lr_max: [1, 0.01, 0.1, 1]
        model:
          - *googlenet
          - &mobilenet {name: mobilenet_v2, initialisation: torch, dropout: 0}
          - *mobilenet
          - &vgg {name: vgg19, initialisation: torch, dropout: 0}
    # Mine:   # your method, as one more row
    #   optimizer: {name: "mine:Optimizer"}
    #   grid: {model: [*googlenet, *mobilenet, *vgg]}   # without this, only GoogLeNet, as for Adam
