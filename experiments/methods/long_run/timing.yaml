# The winner of study.yaml and auto in short runs that alternate, so that both meet the same load.
run_dir: runs/long_run_timing
epochs: 20
answer: last
data: {name: tabular, root: housing.csv, task: regression, target: median_house_value, batch_size: 128}
model: {name: mlp, widths: [32, 32]}
evaluation: {every_epochs: 5, batch_size: 4096}
callbacks: ["cpu_clock:StartClock"]
metrics: ["cpu_clock:cpu_seconds"]
sweep:
  seeds: 6
  variants:
    AdamW:
      optimizer: {name: adamw, lr: 0.01, weight_decay: 0.01, decay: weights, clip_norm: 1}
      schedule: {name: cosine, warmup_epochs: 2}
    auto: {optimizer: {name: auto}}
