# One core, about 25 minutes. A section is a part of run.py. Ranges are [first, last, how many].
data: {name: fashion-mnist, batch_size: 64, validation: 0.05}
growth:
  activations: [relu, relu6, leaky_relu, maxmin, elu, selu, silu, gelu, tanh, sigmoid]
  starts: [he, edge]
  layers: 30
  width: 500
  seeds: 5
plane: {activations: [tanh, elu, silu], biases: [0, 1.2, 25], weights: [0.8, 2.2, 29], layers: 500}
edges: {activations: [tanh, elu, silu], biases: [0.025, 1.2, 48]}
correlations: {activations: [relu, tanh, elu], layers: 2000, drawn_layers: 200, width: 400, seeds: 4}
residual: {blocks: [1, 2, 4, 8, 16, 32, 64, 128], scales: [none, stable, decreasing], width: 128, seeds: 3}
depths:     # every start has the same rates to choose from
  activations: [tanh]
  layers: [10, 30, 100, 200]
  starts: [edge, ordered, chaotic, he]
  rates_times_layers: [0.0025, 0.01, 0.04, 0.16, 0.64]
  falling: true
  width: 100
  steps: 600
  seeds: 3
defaults:   # the rate that a run has if none is given
  activations: [tanh, sigmoid]
  layers: [2, 3, 4, 6, 10, 20]
  starts: [he, edge, lsuv]
  falling: false
  width: 100
  steps: 900
  seeds: 3
