# One core. Each search starts at `start` and climbs on its grid by the validation accuracy of seed 0.
seeds: 3
data: {folder: ~/data, train: 4000, valid: 10000}
batch_size: 64
networks:
  mlp: {images: 4000, epochs: 30, options: {widths: [256, 256]}}
  alexnet: {images: 1500, epochs: 60, options: {width: 0.25, pool: 2, hidden: [128]}}
rate: {start: 0.02, grid: [0.0025, 0.005, 0.01, 0.02, 0.04, 0.08, 0.16]}
methods:
  weight_decay: {start: 0.01, grid: [0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1]}
  dropout: {start: 0.35, grid: [0.01, 0.02, 0.05, 0.1, 0.2, 0.35, 0.5, 0.65, 0.8]}
  shade: {start: 0.003, grid: [0.00003, 0.0001, 0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3]}
  reve: {start: 0.0003, grid: [0.000003, 0.00001, 0.00003, 0.0001, 0.0003, 0.001, 0.003, 0.01]}
ablations: [reve_on_y, reve_one_gaussian]   # at REVE's strength
probes:   # seed 0 only: does SHADE have an optimum that the search misses?
  - {network: mlp, method: shade, rate: 0.01, strengths: [0.1, 0.3]}
  - {network: mlp, method: shade, rate: 0.04, strengths: [0.01]}
  - {network: mlp, method: shade_hidden, rate: 0.01, strengths: [0.00003, 0.0001, 0.0003, 0.001, 0.003, 0.01]}
