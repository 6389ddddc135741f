# VGG11 at an eighth of its width: six epochs of pruning, one of fine-tuning, and one more at a tenth of the rate.
epochs: 8
data: {name: cifar10, train_size: 12500, batch_size: 32}
model: {name: vgg11, width: 0.125}
optimizer: {name: sgd, lr: 1, momentum: 0}
schedule: {name: step, milestones: [7]}
evaluation: {samples: 2000, batch_size: 128}
compute: {channels_last: true}
sweep:
  zip:
    optimizer.lr: [1, 1, 1, 1, 1, 1, 1, 1, 1, 0.1, 0.1, 0.1]
    pruning:
      - {name: scalp, penalty: group_lasso, scaling: sqrt_log, strength: 0.003, threshold: 0.01, until_epoch: 6}
      - {name: scalp, penalty: group_lasso, scaling: sqrt_log, strength: 0.006, threshold: 0.01, until_epoch: 6}
      - {name: scalp, penalty: group_lasso, scaling: uniform, strength: 0.005, threshold: 0.01, until_epoch: 6}
      - {name: scalp, penalty: group_lasso, scaling: uniform, strength: 0.008, threshold: 0.01, until_epoch: 6}
      - {name: scalp, penalty: l2, scaling: sqrt_log, strength: 0.0002, threshold: 0.01, until_epoch: 6}
      - {name: scalp, penalty: l2, scaling: sqrt_log, strength: 0.0005, threshold: 0.01, until_epoch: 6}
      - {name: bn_lasso, scaling: uniform, strength: 0.001, until_epoch: 6}
      - {name: bn_lasso, scaling: uniform, strength: 0.002, until_epoch: 6}
      - {name: bn_lasso, scaling: uniform, strength: 0.005, until_epoch: 6}
      - {name: norm, penalty: group_lasso, strength: 0.0007, until_epoch: 6}
      - {name: norm, penalty: group_lasso, strength: 0.002, until_epoch: 6}
      - {name: norm, penalty: l1, strength: 0.002, until_epoch: 6}
