# A small network on the digits: one rank, and four that gossip.
epochs: 30
data: {name: digits}
model: {name: mlp, widths: [100, 100, 10]}
optimizer: {name: sgd, lr: 1.0, momentum: 0.0, weight_decay: 0.0}
pruning: {name: scalp, init_std: null, scaling: sqrt_log, penalty: group_lasso, strength: 0.01, threshold: 0.001, patience: 6}
sweep:
  zip:
    exchange.name:   [none, gossip]
    exchange.rho:    [null, 0.1]
    resources.ranks: [1, 4]
    data.batch_size: [64, 16]
