# One core. Each search starts at `start` and climbs on its grid by the validation accuracy of seed 0.
seeds: 3
data: {name: fashion-mnist, train_size: 4000, validation: 0.05, batch_size: 200}
pooling: 2          # 14 x 14 pixels
patience: 50        # the source's; there is no limit on the epochs
units: 100
strengths:
  scalp: {start: 0.003, grid: [0.0004, 0.0008, 0.0015, 0.003, 0.006, 0.012]}
  bn_lasso: {start: 0.003, grid: [0.00003, 0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03]}
rate: {start: 0.3, grid: [0.01, 0.03, 0.1, 0.3, 1, 3]}
weight_decay: {start: 0.003, grid: [0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1]}
