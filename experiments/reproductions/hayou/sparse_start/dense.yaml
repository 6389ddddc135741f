# The networks of small.yaml and deep.yaml with all their weights.
data: {name: fashion-mnist, batch_size: 100}
schedule: {name: cosine}
evaluation: {every_epochs: 4}
sweep:
  seeds: 3
  zip:
    epochs: [4, 2]
    model.widths:
      - [300, 100]
      - [100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100]
    optimizer: [{name: adam, lr: 0.003}, {name: sgd, lr: 0.01, clip_norm: 5.0}]
