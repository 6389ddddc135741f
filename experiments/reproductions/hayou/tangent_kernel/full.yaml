# For one GPU: more samples, steps and runs. Give it a folder of its own: run.py full.yaml --results FOLDER
data: {name: fashion-mnist}
paths:
  widths: [64, 128, 256, 512, 1024, 2048, 4096]
  layers: 3
  bias: 0.1
  samples: 1024
  batch_size: 16
  share: 0.5
  steps: 2000
  runs: 100
  simulated: 1000
ceilings:
  models:
    linear: {name: mlp, widths: []}
    mlp: {name: mlp}
    mlp, tanh: {name: mlp, activation: tanh}
    mlp, wide: {name: mlp, widths: [4096, 4096]}
    lenet: {name: lenet}
  batch_sizes: [2, 8, 64, 512]
  momenta: [0.0, 0.9]
  steps: 5000
  seeds: 5
sampling:
  samples: 256
  batch_sizes: [1, 2, 8, 64, 256]
  momenta: [0.0, 0.9]
  steps: 20000
  seeds: 10
spectra:
  starts: {ordered: [tanh, 0.8], edge: [tanh, 1.0], chaotic: [tanh, 1.25], relu: [relu, 1.0]}
  layers: [3, 30, 100, 300]
  samples: 2048
  steps: 10000
