# Two runs at a time, one core each: 25 minutes on two cores that others use, too. Blot's network of 4.4.3.1 with 16
# filters a layer (Blot: 64) on Fashion-MNIST; 1,000 images to validate, all 10,000 to test. Adam's settings, batches
# and the images' scale are Blot's.
seeds: 5
choosing_seeds: [100, 101]
sizes: [[100, 300], [250, 300], [500, 600], [1000, 600], [5000, 900]]   # images, steps
looks: 12            # at the validation set in a run
filters: 16
rate: 0.001
methods:             # strengths to choose from (Blot: 10^-1 to 10^-7 for weight decay and SHADE)
  none: [0]
  weight_decay: [0.1, 0.01, 0.001, 0.0001]
  dropout: [0.2, 0.5, 0.7]
  shade: [1, 0.1, 0.01, 0.001, 0.0001]
  reve: [0.01, 0.001, 0.0001, 0.00001]
cluttered: false
processes: 2
device: cpu
data: {name: fashion-mnist, validation: 0.0166667, batch_size: 50, normalize: none}
