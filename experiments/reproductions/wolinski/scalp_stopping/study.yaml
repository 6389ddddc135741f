run_dir: runs/scalp_stopping
epochs: 5000   # a limit; the stopping rule ends a run
data: {name: "half_size:fashion_mnist", root: data/fashion-mnist, n_train: 4000, n_valid: 3000, batch_size: 200}
model: {name: mlp, widths: [100, 100], batch_norm: true}
optimizer: {name: sgd, lr: 1, momentum: 0, clip_norm: null}
schedule: {name: constant}
evaluation: {batch_size: 2000}
compute: {threads: 1}
sweep:
  seeds: 3
  variants:
    ScaLP:
      pruning: {name: scalp, penalty: group_lasso, scaling: sqrt_log, init_std: 1, patience: 50}
      tune: {pruning.strength: [0.0015, 0.003, 0.006]}
    BN-Lasso:
      pruning: {name: bn_lasso, scaling: uniform, proximal: true, patience: 50}
      tune: {pruning.strength: [0.003, 0.01, 0.03]}
    Not pruned:   # a weight decay of twice the strength until fine-tuning
      optimizer.lr: 0.3
      pruning: {name: norm, penalty: l2, threshold: 0, patience: 50}
      tune: &decays {pruning.strength: [0.0005, 0.0015, 0.005]}
    Narrow:   # at the final widths of ScaLP's median run
      extends: Not pruned
      model.widths: [29, 8]
      tune: *decays
