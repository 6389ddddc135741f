# Does the number of steps make the difference? 250 images as in small.yaml, twice the steps, the strengths that were chosen there.
seeds: 5
choosing_seeds: [100]
sizes: [[250, 600]]
looks: 12
filters: 16
rate: 0.001
methods:
  none: [0]
  weight_decay: [0.0001]
  dropout: [0.2]
  shade: [0.01]
  reve: [0.001]
cluttered: false
processes: 2
device: cpu
data: {name: fashion-mnist, validation: 0.0166667, batch_size: 50, normalize: none}
