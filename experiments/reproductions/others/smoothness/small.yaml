# A narrow VGG11 on CIFAR-10, plain SGD as in the source: without BatchNorm, with it, and with noise behind it.
epochs: 2
data: {name: cifar10, batch_size: 64}
model: {name: vgg11, width: 0.1875}
optimizer: {name: sgd, lr: 0.1, momentum: 0.0}
record: {smoothness_every: 25}
evaluation: {samples: 2000}
answer: last
sweep:
  zip:
    model.norm: [none, batch, batch]
    regularizers: [[], [], [{name: norm_noise}]]
  seeds: 2
