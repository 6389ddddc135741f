# ScaLP from the largest network of static.yaml. Weights behind a scaling are larger, so Adam's rates are, too.
epochs: 12
data: {name: fashion-mnist, train_size: 10000, batch_size: 128}
model: {name: mlp, widths: [128, 128, 128]}
optimizer: {name: adam}
schedule: {name: cosine}
evaluation: {samples: 5000}
checkpoint: {every_epochs: 12}
pruning: {name: scalp, penalty: l2, scaling: sqrt_log, init_std: null, threshold: 0.01, until_epoch: 8}
sweep:
  random:
    pruning.strength: {log_uniform: [0.000001, 0.001]}
    optimizer.lr: {log_uniform: [0.02, 0.2]}
  runs: 41
