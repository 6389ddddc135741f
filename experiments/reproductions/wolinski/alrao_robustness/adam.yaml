# Where Wolinski 2020 (section 2.6.2) saw Adam fail: AlexNet, in which nothing is normalised, and at three times the width.
# Few images and no early end, so that the networks have time to overfit. One core, about a quarter of an hour.
seeds: 3
patience: 16
alrao: {optimizer: sgd, heads: 10, lr_min: 1.0e-5, lr_max: 10.0, clip_units: 1.0}
rates: [1.0e-2, 1.0e-1, 1.0]
settings:
  AlexNet:
    epochs: 16
    data: {name: fashion-mnist, train_size: 2000, validation: 0.015}
    model: {name: alexnet, width: 0.25}
  AlexNet, three times as wide:
    epochs: 16
    data: {name: fashion-mnist, train_size: 2000, validation: 0.015}
    model: {name: alexnet, width: 0.75}
