# The network of Wolinski 2020, table 3.1, [1000, 1000, 10] on MNIST, with Wolinski's phases of 50 epochs, on four GPUs.
# Wolinski gives neither strength nor batches; those here are of small.yaml, the strength by as much lower as an epoch
# has more steps. Not run here.
epochs: 5000
data: {name: mnist, batch_size: 32, validation: 0.1666667}
model: {name: mlp, widths: [1000, 1000, 10]}
optimizer: {name: sgd, lr: 1.0, momentum: 0.0, weight_decay: 0.0}
pruning: {name: scalp, init_std: null, scaling: sqrt_log, penalty: group_lasso, strength: 0.001, threshold: 0.001, patience: 50}
checkpoint: {every_epochs: 100}
sweep:
  seeds: 3
  zip:
    exchange.name:   [none, none, sync, persyn, gossip]
    exchange.tau:    [null, null, null, 10, null]
    exchange.rho:    [null, null, null, null, 0.1]
    resources.ranks: [1, 1, 4, 4, 4]
    data.batch_size: [128, 32, 32, 32, 32]
