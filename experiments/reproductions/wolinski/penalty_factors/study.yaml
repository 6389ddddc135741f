run_dir: runs/penalty_factors
epochs: 21   # 16 of pruning, then 5 of fine-tuning
data: {name: "half_size:fashion_mnist", root: data/fashion-mnist, n_train: 2500, n_valid: 2000, n_test: 3000, batch_size: 64}
model: {name: cnn, channels: [16, 32], kernels: [3, 3], pool: 2, hidden: [150, 30]}
optimizer: {name: sgd, lr: 0.01, momentum: 0.9, clip_norm: null}
schedule: {name: step, milestones: [18, 20]}
pruning: {name: norm, threshold: 0.001, until_epoch: 16}
compute: {threads: 1, channels_last: true}
sweep:
  seeds: 3
  variants:
    No penalty: {pruning: {penalty: l2, strength: 0}}
    L2 usual:
      pruning: {penalty: l2, factors: usual}
      grid: {pruning.strength: [0.0003, 0.003, 0.01]}
    L2 Bayesian:   # 1/100, 1/10, 1/3 and all of the theoretical strength 1 / n
      pruning: {penalty: l2, factors: bayesian}
      grid: {pruning.strength: [4.0e-6, 4.0e-5, 1.3e-4, 4.0e-4]}
    L1 usual:
      pruning: {penalty: l1, factors: usual}
      grid: {pruning.strength: [0.00003, 0.0003, 0.001]}
    L1 Bayesian: {extends: L2 Bayesian, pruning.penalty: l1}
    Group Lasso usual: {extends: L1 usual, pruning.penalty: group_lasso}
    Group Lasso Bayesian: {extends: L2 Bayesian, pruning.penalty: group_lasso}
    Reversed group Lasso usual: {extends: L1 usual, pruning.penalty: reversed_group_lasso}
    Reversed group Lasso Bayesian: {extends: L2 Bayesian, pruning.penalty: reversed_group_lasso}
