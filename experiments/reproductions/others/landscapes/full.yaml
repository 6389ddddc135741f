# After Li (2018), for GPUs: run.py full.yaml --results FOLDER --ranks N. Batches are compared on this file's network, not on VGG-9.
common:
  answer: last
  data: {name: cifar10, batch_size: 128, validation: 0, augment: {pad: 4, flip: true}}
  model: {name: "residual:build", depth: 20, shortcuts: true, channels: 16, stride: 1}
  optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, weight_decay: 0.0005}
  schedule: {name: step, milestones: [150, 225, 275]}
  epochs: 300
depths:
  depths: [20, 56, 110]
  landscape: {points: 51, samples: 5000}
batches:
  run: {model: {depth: 8, shortcuts: false, channels: 64}}
  batch_sizes: [128, 8192]
  weight_decays: [0.0, 0.0005]
  line: {points: 101, samples: 50000}
  landscape: {points: 51, samples: 5000}
seeds:
  path: {points: 41, samples: 10000, part: test, bend-steps: 40000}
