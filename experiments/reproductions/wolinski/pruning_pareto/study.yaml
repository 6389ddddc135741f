run_dir: runs/pruning_pareto
epochs: 25   # 20 of pruning, then 5 of fine-tuning
data: {name: "half_size:fashion_mnist", root: data/fashion-mnist, n_train: 10000, n_valid: 3000, batch_size: 64}
model: {name: mlp, widths: [200, 200], batch_norm: true}
optimizer: {name: sgd, lr: 1, momentum: 0, clip_norm: null}
schedule: {name: step, milestones: [22, 24]}
evaluation: {batch_size: 2000}
compute: {threads: 1}
sweep:
  seeds: 3
  variants:
    Not pruned:   # a weight decay of twice the strength until fine-tuning
      pruning: {name: norm, penalty: l2, threshold: 0, until_epoch: 20}
      tune: {pruning.strength: [0.00003, 0.0003], optimizer.lr: [0.1, 0.3, 1]}
    ScaLP group Lasso:
      pruning: {name: scalp, penalty: group_lasso, scaling: sqrt_log, init_std: 1, threshold: 0.01, until_epoch: 20}
      grid: {pruning.strength: [0.001, 0.002, 0.006]}
    ScaLP L2:
      extends: ScaLP group Lasso
      pruning.penalty: l2
      grid: &strengths {pruning.strength: [0.0003, 0.001, 0.003]}
    BN-Lasso:
      pruning: {name: bn_lasso, scaling: uniform, proximal: true, until_epoch: 20}
      grid: {pruning.strength: [0.001, 0.003, 0.01]}
    ShrinkNets:
      optimizer: {name: adam, lr: 0.001, clip_norm: null}
      pruning: {name: shrinknets, weight_strength: 1.0e-5, fine_tuning: true, patience: 50, until_epoch: 20}
      grid: {pruning.strength: [0.003, 0.03, 0.1]}
    Lasso:
      model.batch_norm: false
      optimizer.lr: 0.1
      pruning: {name: norm, penalty: l1, proximal: true, until_epoch: 20}
      grid: {pruning.strength: [0.001, 0.003]}
    Group Lasso: {extends: Lasso, pruning.penalty: group_lasso, grid: *strengths}
    Lasso by subgradients: {extends: Lasso, pruning.proximal: false, grid: {pruning.strength: [0.003]}}
    Group Lasso by subgradients: {extends: Lasso by subgradients, pruning.penalty: group_lasso}
