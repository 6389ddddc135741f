# A setting for a cluster: VGG11 on CIFAR-10, 15,000 steps of 128 images.
epochs: 43
data: {name: cifar10, batch_size: 128}
model: {name: vgg11}
optimizer: {name: sgd, lr: 0.1, momentum: 0.0}
record: {smoothness_every: 100}
answer: last
sweep:
  zip:
    model.norm: [none, batch, batch]
    regularizers: [[], [], [{name: norm_noise}]]
  seeds: 5
resources: {gpus_per_rank: 1, timeout_min: 60}
