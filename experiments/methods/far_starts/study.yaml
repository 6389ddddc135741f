run_dir: runs/far_starts
steps: 300
evaluation: {every_steps: 300}
data: {name: fashion-mnist, train_size: 10000, batch_size: 64}
model: {name: mlp, widths: [64]}
optimizer: {name: sgd, momentum: 0.9}
schedule: {name: cosine}
sweep:
  seeds: 5
  variants:   # the usual rate is 0.1
    Full grid:
      tune:
        optimizer.lr: [0.0125, 0.025, 0.05, 0.1, 0.2, 0.4, 0.8]
        optimizer.momentum: [0.6, 0.8, 0.9, 0.95, 0.975]
    Climb from 10: {tune: {optimizer.lr: {start: 10.0}, optimizer.momentum: {}}}
    Climb from 0.001: {tune: {optimizer.lr: {start: 0.001}, optimizer.momentum: {}}}
