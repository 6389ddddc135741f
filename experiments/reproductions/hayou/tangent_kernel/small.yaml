# One core, under 15 minutes. A section is a part of run.py.
data: {name: fashion-mnist}
paths:      # ReLU in the NTK parametrisation; one output, +1 for even classes and -1 for odd ones
  widths: [64, 256, 1024, 4096]
  layers: 2
  bias: 0.1
  samples: 256
  batch_size: 16
  share: 0.5          # the rate, as a share of the infinite network's ceiling
  steps: 200
  runs: 4
  simulated: 200
ceilings:   # built-in networks, mse_loss on one-hot targets
  models:
    linear: {name: mlp, widths: []}
    mlp: {name: mlp}
    mlp, tanh: {name: mlp, activation: tanh}
    lenet: {name: lenet}
  batch_sizes: [8, 64]
  momenta: [0.0, 0.9]
  steps: 300
  seeds: 3
sampling:   # a linear model on few samples, for many epochs
  samples: 256
  batch_sizes: [2, 8, 64]
  momenta: [0.0, 0.9]
  steps: 1000
  seeds: 3
spectra:    # infinite width; a start is an activation and a factor on the weights of its edge
  starts: {ordered: [tanh, 0.8], edge: [tanh, 1.0], chaotic: [tanh, 1.25], relu: [relu, 1.0]}
  layers: [3, 30, 100]
  samples: 256
  steps: 1000
