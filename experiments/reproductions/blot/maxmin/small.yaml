# Two runs at a time, one core each: about half an hour on two cores that others use, too. Blot's small CNN on 3,000
# images of Fashion-MNIST (stratified), 1,000 more to choose the rate. All runs of a seed see the same images in the
# same batches.
seeds: 3
epochs: 6
drop: 5                  # epochs before the rate is divided by 10 (Blot: when the validation error stops decreasing)
parameters: [15000, 60000, 150000, 600000, 2000000]
channels: [32, 32, 64]   # Blot's; one factor makes the sizes of them
hidden: [64]             # the same units in all networks, as in Blot
middle: 150000           # here the rate is chosen, one for all, and MaxMin is tried with as many filters, too
rates: [0.01, 0.03, 0.1]
more: [[maxmin, 15000, 0.1], [maxmin, 60000, 0.1]]   # at 0.1 MaxMin validates as well as at 0.03, at 150K
clip: 1.0                # the gradient's norm; without, MaxMin at 2M ends in nan even at 0.003
momentum: 0.9
weight_decay: 0.0001
processes: 2
device: cpu
data: {name: fashion-mnist, train_size: 3000, validation: 0.0166667, batch_size: 32}
