# One core, about 25 minutes. A section is a part of run.py; its `run` is put over `common`.
common:
  answer: last
  data: {name: fashion-mnist, batch_size: 64, train_size: 10000}
  model: {name: "residual:build", depth: 20, shortcuts: true, channels: 8, stride: 2}
  optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, weight_decay: 0.0005}
  schedule: {name: cosine, warmup_epochs: 0.5}
  epochs: 6
  evaluation: {every_epochs: 100}
  checkpoint: {every_epochs: 100}
depths:
  depths: [20, 56, 110]
  landscape: {points: 25, samples: 256}
batches:
  run: {epochs: 30, data: {train_size: 5120}, model: {depth: 8, shortcuts: false}}
  batch_sizes: [32, 512]
  weight_decays: [0.0, 0.0005]
  line: {points: 41, samples: 2048}
  landscape: {points: 21, samples: 512, margin: 0.5}
seeds:
  path: {points: 21, samples: 2000, part: test, bend-steps: 1000}
