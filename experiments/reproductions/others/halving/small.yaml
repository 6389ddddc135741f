# 81 settings of a perceptron on 2,048 images of Fashion-MNIST. run.py makes it with and without halving, for each seed.
run_dir: runs/halving/small
epochs: 27
data: {name: fashion-mnist, train_size: 2048, batch_size: 256}
model: {name: mlp}
optimizer: {name: sgd}
schedule: {name: cosine}
evaluation: {samples: 2000}
checkpoint: {every_epochs: 27}
sweep:
  random:
    optimizer.lr: {log_uniform: [0.001, 1]}
    optimizer.momentum: {uniform: [0, 0.95]}
    optimizer.weight_decay: {log_uniform: [0.00001, 0.1]}
    model.widths: [{log_integer: [16, 64]}]
  runs: 81
  halving: {metric: valid_accuracy, factor: 3, from_epochs: 1}
resources: {parallel: 1, pack: 81}
