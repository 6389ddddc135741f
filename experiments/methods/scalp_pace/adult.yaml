run_dir: runs/adult
data: {name: tabular, root: data/adult, target: income, train_size: 4000, validation: 0.05, batch_size: 128}
model: {name: mlp, batch_norm: true}
evaluation: {batch_size: 2000, samples: 4000}
compute: {threads: 1}
sweep:
  seeds: 3
  grid: {epochs: [10, 30, 100], model.widths: [[128, 128], [512, 512]]}
  variants:
    ScaLP: {pruning: {name: scalp}}
    Not pruned: {}
