# Two cores, some 15 minutes: [500, 500, 10] with ScaLP on 10,240 images of Fashion-MNIST (stratified, normalised),
# 3,000 to validate. A run ends when pruning, then fine-tuning at each of three rates, has not improved for six epochs
# (Wolinski: 50). Every side sees the same images, each once an epoch, and starts with the same weights. One rank has
# batch 128; four have 32 each: as many steps of every rank, at the same rate and strength, and under sync the same
# global batch. One rank with batch 32 is what a worker does, four times as long.
epochs: 150
data: {name: fashion-mnist, batch_size: 32, train_size: 10240, validation: 0.05}
model: {name: mlp, widths: [500, 500, 10]}
optimizer: {name: sgd, lr: 1.0, momentum: 0.0, weight_decay: 0.0}
pruning: {name: scalp, scaling: sqrt_log, penalty: group_lasso, strength: 0.006, threshold: 0.001, patience: 6,
          attention: false, units: [channels], init_std: 1.0}
checkpoint: {every_epochs: 20}
sweep:
  seeds: 3
  zip:
    exchange.name:   [none, none, sync, persyn, gossip]
    exchange.tau:    [null, null, null, 10, null]
    exchange.rho:    [null, null, null, null, 0.1]
    resources.ranks: [1, 1, 4, 4, 4]
    data.batch_size: [128, 32, 32, 32, 32]
