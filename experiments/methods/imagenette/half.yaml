# The same network with half of the training images: from the weights of the run with sync, and from new ones.
epochs: 2
answer: last
data:
  name: images
  root: data/imagenette
  size: 128
  augment: {crop: 0.35}
  batch_size: 64
  train_size: 4734
model: {name: resnet18}
optimizer: {name: sgd, lr: 0.02, momentum: 0.9, nesterov: true, weight_decay: 5.0e-4, decay: weights}
schedule: {name: cosine}
compute: {precision: bfloat16, channels_last: true}
resources: {ranks: 2}
sweep:
  zip:
    model.weights: [runs/imagenette/small-0-sync-x2-seed0, null]
