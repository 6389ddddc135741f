run_dir: runs/long_run
epochs: 100
answer: last
data: {name: tabular, root: housing.csv, task: regression, target: median_house_value, batch_size: 128}
model: {name: mlp, widths: [32, 32]}
evaluation: {every_epochs: 5, batch_size: 4096}
sweep:
  seeds: 3
  test_seed: null   # as in the stored results
  variants:
    AdamW:
      optimizer: {name: adamw, decay: weights, clip_norm: 1}
      schedule: {name: cosine, warmup_epochs: 2}
      tune: {optimizer.lr: [0.003, 0.01, 0.03, 0.1], optimizer.weight_decay: [0, 0.01, 0.1]}
    auto: {optimizer: {name: auto}}
