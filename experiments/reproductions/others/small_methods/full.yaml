# A setting for a cluster: VGG-16 on CIFAR-10, with and without the mean of the last quarter, for each normalisation.
epochs: 200
answer: last
data: {name: cifar10, batch_size: 128, augment: {pad: 4, flip: true}}
model: {name: vgg16}
optimizer: {name: sgd, lr: 0.01, weight_decay: 5.0e-4}
sweep:
  seeds: 3
  grid:
    swa: [null, {start: 0.75}]
    schedule.name: [constant, cosine]
    model.norm: [batch, layer, none]
resources: {gpus_per_rank: 1, timeout_min: 240}
