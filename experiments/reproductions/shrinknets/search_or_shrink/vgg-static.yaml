# VGGs of fixed widths, up to an eighth of the published ones. As in the draft, one factor scales all layers.
epochs: 6
data: {name: cifar10, train_size: 6000, batch_size: 32}
model: {name: vgg11, width: 0.125}
optimizer: {name: adam}
schedule: {name: cosine}
evaluation: {samples: 2000, batch_size: 128}
compute: {channels_last: true}
checkpoint: {every_epochs: 6}
sweep:
  random:
    model.width: {uniform: [0.02, 0.125]}
    optimizer.lr: {log_uniform: [0.002, 0.02]}
    optimizer.weight_decay: {log_uniform: [0.000002, 0.002]}
  runs: 17
