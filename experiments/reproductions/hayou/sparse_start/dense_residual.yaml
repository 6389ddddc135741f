# The network of residual.yaml with all its weights.
epochs: 1
data: {name: fashion-mnist, batch_size: 32, train_size: 12000}
model: {name: resnet18, width: 0.5, residual_scale: stable}
optimizer: {name: adam, lr: 0.01}
schedule: {name: cosine}
evaluation: {samples: 1000}
compute: {precision: bfloat16, channels_last: true}
sweep: {seeds: 2}
