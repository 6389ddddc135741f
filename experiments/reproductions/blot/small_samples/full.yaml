# The source's setting (Blot 2018, section 4.4.3.1) as far as its text gives it, but for the images: MNIST-M, digits on
# crops of photographs, is not among the data sets here. 64 filters, 5,000 images to validate, strengths from 10^-1 to
# 10^-7, batches of 50, Adam as recommended. Blot gives neither the length of its runs nor how many there are, and has
# no dropout and no REVE here. Not run here.
seeds: 5
choosing_seeds: [100, 101]
sizes: [[100, 5000], [250, 5000], [500, 5000], [1000, 5000], [5000, 10000], [20000, 20000], [55000, 40000]]
looks: 50
filters: 64
rate: 0.001
methods:
  none: [0]
  weight_decay: [0.1, 0.01, 0.001, 0.0001, 0.00001, 0.000001, 0.0000001]
  dropout: [0.2, 0.3, 0.5, 0.7]
  shade: [0.1, 0.01, 0.001, 0.0001, 0.00001, 0.000001, 0.0000001]
  reve: [0.1, 0.01, 0.001, 0.0001, 0.00001, 0.000001, 0.0000001]
cluttered: false
processes: 1
device: cuda
data: {name: fashion-mnist, validation: 0.0833333, batch_size: 50, normalize: none}
