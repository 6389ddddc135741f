# ShrinkNets from the largest network of static.yaml. A weight_strength acts as a weight decay of twice its value.
epochs: 12
data: {name: fashion-mnist, train_size: 10000, batch_size: 128}
model: {name: mlp, widths: [128, 128, 128]}
optimizer: {name: adam}
schedule: {name: cosine}
evaluation: {samples: 5000}
checkpoint: {every_epochs: 12}
pruning: {name: shrinknets, until_epoch: 8}
sweep:
  random:
    pruning.strength: {log_uniform: [0.0003, 0.05]}
    optimizer.lr: {log_uniform: [0.002, 0.02]}
    pruning.weight_strength: {log_uniform: [0.000001, 0.001]}
  runs: 36
