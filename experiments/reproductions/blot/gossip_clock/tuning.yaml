# The learning rate of all sides: one rank with as many steps as a rank of small.yaml, and a seed of its own.
seed: 100
epochs: 2
data: {name: fashion-mnist, batch_size: 16, train_size: 6400}
model: {name: mlp, widths: [64]}
optimizer: {name: sgd, momentum: 0.0, weight_decay: 1.0e-4}
sweep:
  grid:
    optimizer.lr: [0.01, 0.03, 0.1, 0.3]
