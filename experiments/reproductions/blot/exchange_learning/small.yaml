# Two cores, some 30 minutes: Blot's small CNN on 10,048 images of Fashion-MNIST (stratified), four epochs, four ranks
# with batch 16 each: 628 steps of every rank. All sides of a seed see the same images and start with the same weights.
# The single rank is here twice: with the batch of one worker (four times the steps), as in the source, and with that of
# all four (their number of steps; what sync computes). The rate is the best one for the first of the two (see
# README.md). Downpour adds up what four workers send, and has smaller ones.
epochs: 4
answer: last
data: {name: fashion-mnist, batch_size: 16, train_size: 10048, validation: 0.0}
model: {name: cnn, hidden: [128]}
optimizer: {name: sgd, lr: 0.02, momentum: 0.0, weight_decay: 1.0e-4}
compute: {channels_last: true}
checkpoint: {every_epochs: 4}
resources: {ranks: 4}
sweep:
  seeds: 3
  zip:
    exchange.name:      [none, none, sync, gossip, gossip, persyn, persyn, easgd, easgd, downpour, downpour, downpour, downpour]
    exchange.rho:       [null, null, null, 0.02, 0.1, null, null, null, null, null, null, null, null]
    exchange.tau:       [null, null, null, null, null, 50, 10, 50, 10, 50, 10, 50, 10]
    exchange.updates:   [null, null, null, null, null, null, null, null, null, sum, sum, sum, sum]
    resources.ranks:    [1, 1, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4]
    data.batch_size:    [16, 64, 16, 16, 16, 16, 16, 16, 16, 16, 16, 16, 16]
    optimizer.lr:       [null, null, null, null, null, null, null, null, null, 0.005, 0.005, 0.0005, 0.002]
    record.every_steps: [157, 39, 39, 39, 39, 39, 39, 39, 39, 39, 39, 39, 39]
