# What the screens should predict: the same architectures with another seed, and SGD at the rates that can win.
seed: 1
epochs: 3
data: {name: fashion-mnist, batch_size: 32, train_size: 8000}
model: {name: mlp}
optimizer: {name: sgd, momentum: 0.0}
evaluation: {samples: 4000}
checkpoint: {every_epochs: 3}
sweep:
  random:
    model.widths: {choice: [[64], [64, 64], [64, 64, 64], [64, 64, 64, 64]]}
    model.width: {log_uniform: [0.25, 4]}
    model.activation: {choice: [relu, elu, tanh, sigmoid]}
    model.batch_norm: {choice: [false, true]}
  runs: 20
  grid:
    optimizer.lr: [0.01, 0.1, 1.0]
