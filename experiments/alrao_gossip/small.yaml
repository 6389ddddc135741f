# Two cores, some 15 minutes: Blot's small CNN on 10,048 images of Fashion-MNIST (stratified) with Alrao-SGD as published
# (no clipping). One rank with batch 16, four epochs: 2,512 steps. Four ranks with batch 16 each see as many images (four
# epochs, 628 steps of every rank) or make as many steps (16 epochs). All sides of a seed see the same images, and start
# with the same weights and rates.
epochs: 4
answer: last
data: {name: fashion-mnist, batch_size: 16, train_size: 10048, validation: 0.0}
model: {name: cnn, hidden: [128]}
optimizer: {name: alrao, clip_units: null}
compute: {channels_last: true}
checkpoint: {every_epochs: 4}
resources: {ranks: 4}
sweep:
  seeds: 3
  zip:
    exchange.name:   [none, none, sync, gossip, gossip, gossip]
    exchange.rho:    [null, null, null, 0.1, 0.1, 0.02]
    resources.ranks: [1, 1, 4, 4, 4, 4]
    data.batch_size: [16, 64, 16, 16, 16, 16]
    epochs:          [4, 4, 4, 4, 16, 16]
