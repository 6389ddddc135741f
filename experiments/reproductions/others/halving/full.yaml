# The same search for ResNet-18 on CIFAR-10, a GPU a run. Plain random search: --sweep.halving null, in another run_dir.
run_dir: runs/halving/full
epochs: 162
data: {name: cifar10, batch_size: 128, augment: {pad: 4, flip: true}}
model: {name: resnet18}
optimizer: {name: sgd}
schedule: {name: cosine}
sweep:
  random:
    optimizer.lr: {log_uniform: [0.001, 1]}
    optimizer.momentum: {uniform: [0, 0.95]}
    optimizer.weight_decay: {log_uniform: [0.00001, 0.1]}
  runs: 81
  halving: {metric: valid_accuracy, factor: 3, from_epochs: 2}
resources: {gpus_per_rank: 1, parallel: 9, timeout_min: 240}
