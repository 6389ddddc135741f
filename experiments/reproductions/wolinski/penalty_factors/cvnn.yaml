# The source's network on whole images, with and without a tenth of the theoretical strength.
run_dir: runs/cvnn
epochs: 21
data: {name: fashion-mnist, root: data/fashion-mnist, train_size: 2500, validation: 0.02, batch_size: 64}
model: {name: cvnn, width: 0.15}
optimizer: {name: sgd, lr: 0.01, momentum: 0.9, clip_norm: null}
schedule: {name: step, milestones: [18, 20]}
pruning: {name: norm, penalty: l2, factors: bayesian, threshold: 0.001, until_epoch: 16}
evaluation: {samples: 3000}
compute: {threads: 1, channels_last: true}
sweep:
  seeds: 3
  variants:
    No penalty: {pruning.strength: 0}
    L2 Bayesian: {pruning.strength: 4.0e-5}
