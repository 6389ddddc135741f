# Networks of fixed widths. The last width is that of the output layer.
epochs: 12
data: {name: fashion-mnist, train_size: 10000, batch_size: 128}
model: {name: mlp}
optimizer: {name: adam}
schedule: {name: cosine}
evaluation: {samples: 5000}
checkpoint: {every_epochs: 12}
sweep:
  random:
    model.widths: [{log_integer: [8, 128]}, {log_integer: [8, 128]}, {log_integer: [8, 128]}, 10]
    optimizer.lr: {log_uniform: [0.002, 0.02]}
    optimizer.weight_decay: {log_uniform: [0.000002, 0.002]}
  runs: 60
