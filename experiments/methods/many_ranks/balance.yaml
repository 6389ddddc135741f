# All-reduce with and without `balance`, on 16 paced ranks. balance.py submits it, from the root of the repository.
run_dir: runs/many_ranks/balance
steps: 120
accumulate: 4
data:
  name: "experiments.methods.many_ranks.paced:cifar"
  folder: data
  images: 20480   # six passes; each rank holds and checks all of them
  batch_size: 16
  normalize: none
  placement: device
model: {name: "experiments.methods.many_ranks.paced:cnn", batch_norm: true}
optimizer: {name: sgd, lr: 0.4, momentum: 0.9, weight_decay: 1.0e-4}   # near the best for this global batch
schedule: {name: cosine, warmup_steps: 12}
evaluation: {every_steps: 120}
callbacks: [{name: "experiments.methods.many_ranks.paced:Pace", seconds: 0.045, jitter: 0.1, slowdown: 4}]
exchange: {name: sync}
compute: {device: cpu, threads: 1}
resources: {ranks: 16}
sweep:
  seeds: 3
  grid:
    callbacks.0.slowdown: [4, 1]
    exchange.balance: [false, true]
