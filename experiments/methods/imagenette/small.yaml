# ResNet-18 on Imagenette at 128 pixels, on two ranks of a core each. Imagenette in data/imagenette, as its archive unpacks.
epochs: 6
answer: last
data:
  name: images
  root: data/imagenette
  size: 128
  grow: {size: 64, epochs: 4}
  augment: {crop: 0.35}
  batch_size: 64
model: {name: resnet18}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, weight_decay: 5.0e-4, decay: weights}
schedule: {name: cosine, warmup_epochs: 1}
evaluation: {every_epochs: 2}
compute: {precision: bfloat16, channels_last: true}
resources: {ranks: 2}
sweep:
  zip:
    exchange.name: [sync, gossip, sync]
    exchange.rho: [null, 0.1, null]
    optimizer: [null, null, {name: alrao, clip_units: null}]
