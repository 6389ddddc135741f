# Is it the strength that SHADE lacks with 500 images? As in small.yaml, at the strength that was chosen with 250.
seeds: 5
choosing_seeds: [100]
sizes: [[500, 600]]
looks: 12
filters: 16
rate: 0.001
methods:
  none: [0]
  shade: [0.01]
cluttered: false
processes: 2
device: cpu
data: {name: fashion-mnist, validation: 0.0166667, batch_size: 50, normalize: none}
