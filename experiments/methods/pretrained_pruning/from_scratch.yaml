run_dir: runs/from_scratch
steps: 1250
answer: last
data: {name: "half_size:cifar10", root: data/cifar10, n_train: 4000, n_valid: 4000, batch_size: 64}
model: {name: "image_tasks:resnet"}
optimizer: {name: adamw, lr: 0.01, weight_decay: 0.3, clip_norm: null}
schedule: {name: cosine, warmup_fraction: 0.05}
evaluation: {every_steps: 1250}
compute: {threads: 1, channels_last: true}
sweep:
  seeds: 3
  variants:
    Narrow:   # the widest model within a tenth of the FLOPs
      model.width: 0.31
      tune: {optimizer.lr: [0.003, 0.01, 0.03, 0.1]}
    shrinknets:
      optimizer.weight_decay: 0
      pruning: {name: shrinknets, target: {flops: 0.1}}
