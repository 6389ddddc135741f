# A setting for a cluster: MNIST, 50,000 steps of 60 images in each level, Glorot's initialisation.
epochs: 55
data: {name: mnist, batch_size: 60}
model: {name: mlp, widths: [300, 100], initialisation: glorot}
optimizer: {name: adam, lr: 0.0012}
sparsity: {name: ticket, rounds: 27}
sweep: {seeds: 5}
resources: {gpus_per_rank: 1, timeout_min: 240}
