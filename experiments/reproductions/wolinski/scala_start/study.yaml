run_dir: runs/scala_start
answer: last
data: {batch_size: 64, validation: 0.04}
optimizer: {name: sgd, lr: 1, momentum: 0, clip_norm: null}
schedule: {name: step}
evaluation: {samples: 5000}
callbacks: ["networks:KeepStart"]
metrics: ["networks:moved"]
compute: {threads: 1, channels_last: true}
sweep:
  seeds: 3
  zip:
    model.name: ["networks:cnn", "networks:mlp"]
    data.name: [cifar10, fashion-mnist]
    data.train_size: [20000, null]
    steps: [400, 1500]
    evaluation.every_steps: [400, 1500]
    schedule.milestones: [[320], [1200]]
  variants:
    plain:
      model.initialisation: he
      optimizer.momentum: 0.9
      tune: {optimizer.lr: [0.02, 0.06, 0.2, 0.6]}
    sqrt_log:
      pruning: {name: scala, scaling: sqrt_log}
      grid: {pruning.init_std: [1, 0.1]}
    uniform: {extends: sqrt_log, pruning.scaling: uniform}
    sqrt_log with Adam: {extends: sqrt_log, optimizer: {name: adam, lr: 0.01}}
  exclude:
    - {variant: uniform, data.name: fashion-mnist}
    - {variant: sqrt_log with Adam, data.name: fashion-mnist}
