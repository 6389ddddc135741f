# One core. Each search starts at the depth's rate and climbs on the grid by the mean validation accuracy.
seeds: 3
data: {name: fashion-mnist, batch_size: 64, validation: 0.1}
width: 60
steps: 850
depths: [{layers: 10, rate: 0.01}, {layers: 40, rate: 0.0025}]
rates: [0.00002, 0.00004, 0.00008, 0.00015, 0.0003, 0.0006, 0.0012, 0.0025, 0.005, 0.01, 0.02, 0.04, 0.08, 0.16]
sides: [[relu, edge], [silu, edge], [silu, unstable_edge], [silu, he]]
unstable_bias: 0.2
