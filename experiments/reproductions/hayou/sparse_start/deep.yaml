# A perceptron of 20 layers without normalisation, whose signal pruning can make vanish.
epochs: 2
data: {name: fashion-mnist, batch_size: 100}
model: {name: mlp, widths: [100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100, 100]}
optimizer: {name: sgd, lr: 0.01, clip_norm: 5.0}
schedule: {name: cosine}
evaluation: {every_epochs: 2}
checkpoint: {every_epochs: 2}
sweep:
  seeds: 3
  grid:
    sparsity: [{name: snip}, {name: magnitude, scope: layer}, {name: random}]
    sparsity.rescale: [true, false]
    sparsity.share: [0.7, 0.9]
