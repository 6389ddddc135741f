# The source's setting (Blot 2018, section 2.5.2, figures 2.5 and 2.6): eight GPUs, nothing emulated. It crops 28 x 28 out
# of 32 x 32; this pads by 2, which moves the image as far. Epochs, seeds and EASGD's moving rate are ours. Not run here.
epochs: 100
data: {name: cifar10, batch_size: 16, augment: {pad: 2, flip: true}}
model: {name: cnn, hidden: [128]}
optimizer: {name: sgd, lr: 0.1, momentum: 0.0, weight_decay: 1.0e-4}
resources: {ranks: 8, gpus_per_rank: 1}
sweep:
  seeds: 5
  grid:
    exchange:
      - {name: gossip, rho: 0.02}
      - {name: easgd, tau: 50, mode: sync}
      - {name: easgd, tau: 50, mode: async}
      - {name: gossip, rho: 0.01}
      - {name: gossip, rho: 0.4}
      - {name: persyn, rate: 0.01}
      - {name: persyn, rate: 0.4}
