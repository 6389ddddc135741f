# For one GPU: wider networks, more activations, 100 epochs. Give it a folder of its own: run.py full.yaml --results FOLDER
data: {name: fashion-mnist, batch_size: 64}
growth:
  activations: [relu, relu6, leaky_relu, maxmin, elu, selu, silu, gelu, tanh, sigmoid]
  starts: [he, edge]
  layers: 30
  width: 2000
  seeds: 20
plane: {activations: [tanh, elu, silu], biases: [0, 1.2, 121], weights: [0.8, 2.2, 141], layers: 2000}
edges: {activations: [tanh, elu, silu], biases: [0.01, 1.2, 120]}
correlations: {activations: [relu, tanh, elu], layers: 2000, drawn_layers: 200, width: 2000, seeds: 20}
residual: {blocks: [1, 2, 4, 8, 16, 32, 64, 128], scales: [none, stable, decreasing], width: 512, seeds: 10}
depths:
  activations: [tanh, elu, relu]
  layers: [10, 30, 50, 100, 200]
  starts: [edge, ordered, chaotic, he]
  rates_times_layers: [0.000625, 0.0025, 0.01, 0.04, 0.16, 0.64]
  falling: true
  width: 300
  steps: 84000
  seeds: 5
defaults:
  activations: [tanh, sigmoid]
  layers: [2, 3, 4, 6, 10, 20]
  starts: [he, edge, lsuv]
  falling: false
  width: 256
  steps: 8400
  seeds: 5
