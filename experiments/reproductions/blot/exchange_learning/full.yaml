# The source's setting (Blot 2018, section 2.5.2): the small CNN on CIFAR-10, eight workers, one device each, batch 16 a
# worker, rate 0.1, decay 1e-4, no momentum. It crops 28 x 28 out of 32 x 32; this pads by 2 and crops 32 x 32, which
# moves the image as far. rho 0.01, 0.1 and 0.4 are its figures 2.4 and 2.6, 0.02 its figure 2.5 (tau is 1/rho; for 0.4,
# 2.5 is no whole number). The source trains no Downpour; its rate here is a guess from small.yaml. Not run here.
epochs: 100
data: {name: cifar10, batch_size: 16, augment: {pad: 2, flip: true}}
model: {name: cnn, hidden: [128]}
optimizer: {name: sgd, lr: 0.1, momentum: 0.0, weight_decay: 1.0e-4}
record: {every_steps: 65}
resources: {ranks: 8}
sweep:
  seeds: 3
  zip:
    exchange.name:
      [none, none, sync, gossip, gossip, gossip, gossip, persyn, persyn, persyn, persyn, easgd, easgd, downpour, downpour]
    exchange.rho:    [null, null, null, 0.01, 0.02, 0.1, 0.4, null, null, null, null, null, null, null, null]
    exchange.tau:    [null, null, null, null, null, null, null, 100, 50, 10, 2, 50, 10, 50, 10]
    exchange.updates: [null, null, null, null, null, null, null, null, null, null, null, null, null, sum, sum]
    resources.ranks: [1, 1, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8, 8]
    data.batch_size: [16, 128, 16, 16, 16, 16, 16, 16, 16, 16, 16, 16, 16, 16, 16]
    optimizer.lr:
      [null, null, null, null, null, null, null, null, null, null, null, null, null, 0.0002, 0.001]
