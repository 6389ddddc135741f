# Random perceptrons, each trained with Alrao, with Adam's default and with SGD at the source's seven rates.
epochs: 3
data: {name: fashion-mnist, batch_size: 32, train_size: 8000}
model: {name: mlp}
evaluation: {samples: 4000}
checkpoint: {every_epochs: 3}
sweep:
  random:
    model.widths: {choice: [[64], [64, 64], [64, 64, 64], [64, 64, 64, 64]]}
    model.width: {log_uniform: [0.25, 4]}
    model.activation: {choice: [relu, elu, tanh, sigmoid]}
    model.batch_norm: {choice: [false, true]}
  runs: 20
  zip:
    optimizer.name:     [alrao, adam, sgd, sgd, sgd, sgd, sgd, sgd, sgd]
    optimizer.lr:       [null, null, 1.0e-5, 1.0e-4, 0.001, 0.01, 0.1, 1.0, 10.0]
    optimizer.momentum: [null, null, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]
