# What is killed with images that are read while the run trains: every random change of them, and growing sizes.
# Imagenette in data/imagenette, as its archive unpacks.
run_dir: runs/sigkill-images
epochs: 2
data:
  name: images
  root: data/imagenette
  batch_size: 16
  train_size: 800
  size: 48
  grow: {size: 32, epochs: 1}
  augment: {trivial: true, jitter: 0.3, erase: 0.2, mixup: 0.2, cutmix: 1.0}
model: {name: resnet18, width: 0.125}
optimizer: {name: sgd, lr: 0.02, momentum: 0.9, weight_decay: 1.0e-4}
schedule: {name: cosine, warmup_epochs: 1}
exchange: {name: persyn, tau: 8, momentum: mix}
evaluation: {samples: 200}
checkpoint: {every_epochs: 1, every_steps: 7}
record: {every_steps: 10}
