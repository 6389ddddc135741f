run_dir: runs/fashion
data: {name: "half_size:fashion_mnist", root: data/fashion-mnist, n_train: 4000, n_valid: 1000, n_test: 4000, batch_size: 128}
model: {name: mlp, batch_norm: true}
evaluation: {batch_size: 2000}
compute: {threads: 1}
sweep:
  seeds: 3
  grid: {epochs: [10, 30, 100], model.widths: [[128, 128], [512, 512]]}
  variants:
    ScaLP: {pruning: {name: scalp}}
    Not pruned: {}
