run_dir: study
epochs: 2
data: {name: digits, batch_size: 64}
optimizer: {name: sgd}
sweep:
  seeds: 2
  published: published.csv
  variants:
    mine:
      model: {name: "mine:build"}
      tune: {optimizer.lr: [0.0001, 0.003]}
