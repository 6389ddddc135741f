# The source's setting (Blot 2018, section 3.4.2, table 3.1) as far as its text gives it: CIFAR-10, momentum 0.9, weight
# decay 1e-4, 30 to 120 epochs, a rate that starts at 0.1 (for all networks) and is divided by 10 by hand. Blot starts
# weights from N(0, 0.01^2), we from He's deviation; it gives neither batches nor runs. Not run here.
seeds: 3
epochs: 80
drop: 60
parameters: [15000, 30000, 60000, 150000, 2000000, 5000000, 15000000, 45000000]
channels: [32, 32, 64]
hidden: [64]
middle: 150000
rates: [0.01, 0.03, 0.1]
more: []
clip: 1.0
momentum: 0.9
weight_decay: 0.0001
processes: 1
device: cuda
data: {name: cifar10, validation: 0.1, batch_size: 128}
