# Is it the clutter of MNIST-M that makes Blot's gains? small.yaml's images, each on a smooth texture of its own.
seeds: 5
choosing_seeds: [100, 101]
sizes: [[100, 300], [250, 300], [500, 600], [1000, 600]]
looks: 12
filters: 16
rate: 0.001
methods:
  none: [0]
  weight_decay: [0.01, 0.001]
  dropout: [0.2, 0.5, 0.7]
  shade: [1, 0.1, 0.01, 0.001]
  reve: [0.01, 0.001, 0.0001]
cluttered: true
processes: 2
device: cpu
data: {name: fashion-mnist, validation: 0.0166667, batch_size: 50, normalize: none}
