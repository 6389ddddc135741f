# ScaLP from the largest network of vgg-static.yaml, with the intervals of scalp.yaml.
epochs: 6
data: {name: cifar10, train_size: 6000, batch_size: 32}
model: {name: vgg11, width: 0.125}
optimizer: {name: adam}
schedule: {name: cosine}
evaluation: {samples: 2000, batch_size: 128}
compute: {channels_last: true}
checkpoint: {every_epochs: 6}
pruning: {name: scalp, penalty: l2, scaling: sqrt_log, init_std: null, threshold: 0.01, until_epoch: 4}
sweep:
  random:
    pruning.strength: {log_uniform: [0.000001, 0.001]}
    optimizer.lr: {log_uniform: [0.02, 0.2]}
  runs: 12
