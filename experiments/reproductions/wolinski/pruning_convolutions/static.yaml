# Networks that are not pruned, trained as in small.yaml: four widths, and the widest behind a scaling.
epochs: 8
data: {name: cifar10, train_size: 12500, batch_size: 32}
model: {name: vgg11, width: 0.125}
optimizer: {name: sgd, lr: 1, momentum: 0}
schedule: {name: step, milestones: [7]}
evaluation: {samples: 2000, batch_size: 128}
compute: {channels_last: true}
sweep:
  zip:
    model.width: [0.125, 0.0625, 0.03125, 0.0234375, 0.125]
    optimizer.lr: [0.1, 0.1, 0.1, 0.1, 1]
    optimizer.weight_decay: [0.0005, 0.0005, 0.0005, 0.0005, 0]
    pruning.name: [none, none, none, none, scala]
